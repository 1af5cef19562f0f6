"""Prepare a process at its start (output streams, OpenMP, interrupts), and end it."""

import gc
import io
import logging
import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NoReturn

from fedgpt2.terminal import escaped

SPIN_COUNT = "GOMP_SPINCOUNT"
# Iterations that a waiting thread spins before it sleeps. With 3000, computing a gradient of preset nano on idle cores
# takes as long as without a limit; with 1000, it takes 10% longer. Two miners on the same cores then take 2.2 times
# as long as one alone, and 3.5 times with OpenMP's default.
_SPINS = "3000"

_INTERRUPTED = 130
_KERNEL_SOURCE = "kernels-community"  # on the hub


class _EscapingFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        return escaped(super().format(record), keep="\n\t")


def _concerns_us(record: logging.LogRecord) -> bool:
    """On a CPU with bf16, bitsandbytes warns if the hub does not give it a kernel, which we never call."""
    is_of_library = record.name.partition(".")[0] in {"bitsandbytes", "kernels"}
    return not (is_of_library and _KERNEL_SOURCE in record.getMessage())


def prepare_streams() -> None:
    """Make writing to stdout and stderr safe: replace closed ones, and escape characters that they cannot encode.

    Logged warnings, which may quote the names of files, also get their control characters escaped.
    """
    if logging.lastResort:
        logging.lastResort.setFormatter(_EscapingFormatter())
        logging.lastResort.addFilter(_concerns_us)
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is None:  # it was closed when the program started
            setattr(sys, name, open(os.devnull, "w", encoding="utf-8"))  # noqa: SIM115  (open until the process ends)
        elif isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")


def limit_spinning() -> None:
    """Limit OpenMP's busy waiting, unless environment variables control it already. Call this before importing torch.

    A waiting thread of GNU OpenMP spins 300,000 iterations before it sleeps. With several programs on one machine, that
    wastes milliseconds of a core at each of the thousands of OpenMP barriers of a backward pass.
    """
    if not {SPIN_COUNT, "OMP_WAIT_POLICY"} & os.environ.keys():
        os.environ[SPIN_COUNT] = _SPINS


@contextmanager
def importing() -> Iterator[None]:
    """Context for slow imports: Ctrl-C exits the process immediately, and garbage collection is off.

    Imports run weak-reference callbacks, in which Python would print and then ignore a KeyboardInterrupt. Garbage
    collection would take a tenth of the import time and free nothing, because imported objects stay in use.
    """
    gc.disable()
    try:
        with _exit_on_interrupt():
            yield
    finally:
        gc.enable()


@contextmanager
def _exit_on_interrupt() -> Iterator[None]:
    default = signal.getsignal(signal.SIGINT) is signal.default_int_handler  # keep any other handler, and SIG_IGN
    if not default or threading.current_thread() is not threading.main_thread():
        yield
        return
    signal.signal(signal.SIGINT, lambda *_: os._exit(_INTERRUPTED))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def exit_process(code: int) -> NoReturn:
    """End the process with exit code `code`, without waiting for threads. If output was lost, code 0 becomes 1.

    If a thread is still computing, a normal interpreter shutdown aborts in the C++ runtime. So if other
    threads are alive, the process exits without this shutdown; all files must have been written before.
    """
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError:  # closed pipe or full disk: drop the output, also when the interpreter flushes it again
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
            code = code or 1
    if threading.active_count() > 1:
        remove_partial_downloads()
        os._exit(code)
    gc.freeze()  # otherwise a last garbage collection would examine all objects
    sys.exit(code)


def remove_partial_downloads() -> None:
    """Delete the incomplete files of the hub's cache that this process has open. Call it just before the exit.

    The hub never continues such a file, and its own clean-up is in threads that nobody waits for.
    """
    if (constants := sys.modules.get("huggingface_hub.constants")) is None:
        return
    for file in Path(constants.HF_HUB_CACHE).glob("models--*/blobs/*.incomplete"):
        for descriptor in os.listdir("/dev/fd"):
            with suppress(OSError):  # the file or the descriptor is gone
                if os.path.samestat(file.stat(), os.fstat(int(descriptor))):
                    file.unlink()
