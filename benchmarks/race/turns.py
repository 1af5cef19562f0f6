"""Share a GPU equally: the machines of a heat take turns, and all others are stopped meanwhile.

The driver divides a card only among the processes that have work for it. So a machine would get more than its share
whenever another one waits for its link. Kernels that a machine has queued run on into the next turn.
"""

import signal
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import cycle

from benchmarks.race.cgroups import ControlGroup

TURN = 0.1  # seconds; a longer one delays each message, and a shorter one is spoilt by the queued kernels


@contextmanager
def taking_turns(groups: Sequence[ControlGroup], share: float) -> Iterator[None]:
    """Within this context, each group runs for this `share` of the time, and never beside another."""
    is_over = threading.Event()
    with ThreadPoolExecutor(1, "turns") as thread:
        giving = thread.submit(_give_turns, groups, share, is_over)
        try:
            yield
        finally:
            is_over.set()
            giving.result()


def _give_turns(groups: Sequence[ControlGroup], share: float, is_over: threading.Event) -> None:
    began = time.monotonic()
    spacing = TURN / share / len(groups)  # a smaller share than the largest leaves a gap after each turn
    for number, group in enumerate(cycle(groups)):
        start = began + number * spacing
        if is_over.wait(start - time.monotonic()):
            return
        group.send(signal.SIGCONT)
        is_over.wait(start + TURN - time.monotonic())
        for each in groups:  # a command may have started in any of them
            each.send(signal.SIGSTOP)
