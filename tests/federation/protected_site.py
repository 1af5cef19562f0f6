"""`fedgpt2` with protected runs of a few steps, and at the terminal `$TERMINAL`, if that is set; stderr stays a file.

`$PAUSES`: the seconds by which a site's deadlines are late, one after the other. It prints a line before each pause.
"""

import os
import sys

from fedgpt2.cli import main as cli
from fedgpt2.training.privacy import clock, hyperparameters

STEPS = 6
PAUSING = "this step is slow"


def main(argv):
    wait = clock.wait
    pauses = map(float, os.environ.get("PAUSES", "").split())

    def late(deadline, check):
        if seconds := next(pauses, 0.0):
            print(PAUSING, flush=True)  # noqa: T201
        wait(deadline + seconds, check)

    clock.wait = late
    hyperparameters.USUAL_STEPS = STEPS
    if "TERMINAL" in os.environ:
        import fcntl
        import termios

        os.setsid()
        terminal = os.open(os.environ["TERMINAL"], os.O_RDWR | os.O_NOCTTY)
        if "DETACHED" not in os.environ:
            fcntl.ioctl(terminal, termios.TIOCSCTTY, 0)
        sys.stdin.close()
        sys.stdout.close()
        sys.stdin, sys.stdout = os.fdopen(os.dup2(terminal, 0)), os.fdopen(os.dup2(terminal, 1), "w")
    return cli.main(argv)
