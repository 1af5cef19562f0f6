"""Let only one thread at a time use the GPU of a Mac.

All threads share its one command buffer, and two at once can abort the process, without an exception
(https://github.com/pytorch/pytorch/issues/197805). Every call that may run beside another thread's work on the device
takes `one_at_a_time`; it must not wait for a thread that needs it, too.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

_LOCK = threading.RLock()
_IN_USE = threading.Event()


def serialise() -> None:
    """Note that this process computes on mps. Before that, and so on other devices, `one_at_a_time` has no effect."""
    _IN_USE.set()


@contextmanager
def one_at_a_time() -> Iterator[None]:
    """Context or decorator for work on the device; on mps, it waits until that of other threads has ended."""
    with _LOCK if _IN_USE.is_set() else nullcontext():
        yield
