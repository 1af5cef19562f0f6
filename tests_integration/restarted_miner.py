"""Becomes the miner. If torchrun has started it again, it first waits for the file `$RESUME`."""

import os
import sys
import time
from pathlib import Path

if __name__ == "__main__":
    while os.environ["TORCHELASTIC_RESTART_COUNT"] != "0" and not Path(os.environ["RESUME"]).exists():
        time.sleep(0.05)
    miner = Path(__file__).parents[1] / "src" / "miner.py"
    os.execv(sys.executable, [sys.executable, str(miner), *sys.argv[1:]])  # noqa: S606
