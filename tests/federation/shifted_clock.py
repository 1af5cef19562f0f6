"""The program on a machine whose clock is wrong: by the seconds that the file $CLOCK holds."""

import os
import time
from pathlib import Path

from fedgpt2.cli.main import main as real_main
from fedgpt2.miner.axon import Axon

true_time, true_nanoseconds = time.time, time.time_ns


def main(argv):
    clock = Path(os.environ["CLOCK"])
    time.time = lambda: true_time() + float(clock.read_text())
    time.time_ns = lambda: true_nanoseconds() + int(1e9 * float(clock.read_text()))  # requests are signed with it
    return real_main(argv)


def without_tickets(argv):
    """The same for a miner that gives out no tickets, as a minimal one."""
    announce = Axon._announcements

    def announce_without(*arguments, **options):
        ext = announce(*arguments, **options)
        del ext["tickets"]
        return ext

    Axon._announcements = announce_without
    return main(argv)
