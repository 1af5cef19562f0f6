"""Let work on a site's units end by the clock, so that its time tells only whether it has missed a deadline. Blocking.

Late work ends at a later deadline, and lengthens all further ones, so a host can provoke only a few misses (Askarov,
Zhang and Myers, "Predictive Black-Box Mitigation of Timing Channels", 2010, https://doi.org/10.1145/1866307.1866341).
"""

import math
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass

from fedgpt2.model.output_head import Check
from fedgpt2.training.privacy.account import RunRecord

LATER = 1.2  # times a deadline is the next one
_MILD_MISSES = 3  # which any busy machine may have; each further one doubles the deadlines
_NAP_SECONDS = 0.2


def stretch(misses: int) -> float:
    """Return the factor of all deadlines after so many `misses`.

    >>> [round(stretch(misses), 1) for misses in range(7)]
    [1.0, 1.2, 1.4, 1.7, 3.5, 6.9, 13.8]
    """
    return LATER ** min(misses, _MILD_MISSES) * 2.0 ** max(0, misses - _MILD_MISSES)


@dataclass(frozen=True)
class Clock:
    """The deadlines of one run. Its record has the misses, so a restart forgets none."""

    record: RunRecord
    silence: Callable[[], AbstractContextManager[object]] = nullcontext  # in which the site responds to nothing

    @contextmanager
    def until(self, seconds: Callable[[], float], check: Check, misses: str = "misses") -> Iterator[None]:
        """Leave the context at a deadline: `seconds()` after it was entered, unless the work is late.

        `check`: raises to end the wait; within the silence, only the site's owner can cause that.
        `misses`: the record's column for this kind of work.
        """
        factor = stretch(self.record[misses])
        with self.silence():
            check()
            began = time.monotonic()
            yield
            allowed = factor * seconds()
            if time.monotonic() - began > allowed:
                self.record.store(**{misses: self.record[misses] + 1})
                allowed *= LATER ** math.ceil(math.log((time.monotonic() - began) / allowed, LATER))
            wait(began + allowed, check)


def wait(deadline: float, check: Check) -> None:
    """Sleep until a time of the monotonic clock. Raises what `check` does."""
    while (left := deadline - time.monotonic()) > 0:
        check()
        time.sleep(min(left, _NAP_SECONDS))
