"""The tests share their cores, so idle threads must not spin. The libraries read these variables when they load."""

import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
os.environ.setdefault("GOMP_SPINCOUNT", "3000")  # as `limit_spinning` does for our programs
