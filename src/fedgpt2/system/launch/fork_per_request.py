"""Let a worker answer each request in a copy of itself, so that no request affects another.

A template that a host has written runs on the forms of a site's rows. In one process, a form could change what it does
to later ones, such as by its allocations, whose addresses it can read, or by a crash and the new process after it.
"""

import io
import os
import select
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import IO, NoReturn


def serve_apart(answer: Callable[[IO[bytes], IO[bytes]], object], end: bytes) -> None:
    """Serve the standard streams until the input is closed. The caller sends a request only after the last reply.

    `answer`: reads one request and writes its reply, of which nothing is sent if it fails.
    `end`: is sent after each request, whatever has become of it.
    """
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # this process never learns how a copy has ended
    waiting = select.poll()
    waiting.register(sys.stdin, select.POLLIN)
    while waiting.poll()[0][1] == select.POLLIN:
        if not os.fork():
            _answer_once(answer)
        with suppress(ChildProcessError):  # which comes once the copy has ended
            os.wait()
        os.write(sys.stdout.fileno(), end)


def _answer_once(answer: Callable[[IO[bytes], IO[bytes]], object]) -> NoReturn:
    try:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stderr.fileno())  # nobody reads it, so it could fill up
        reply = io.BytesIO()
        answer(sys.stdin.buffer, reply)
        sys.stdout.buffer.write(reply.getbuffer())
        sys.stdout.buffer.flush()
    finally:
        os._exit(0)
