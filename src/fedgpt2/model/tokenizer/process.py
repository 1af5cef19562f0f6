"""Run a tokenizer.json in a process of its own, within limits.

The file is untrusted: its regular expressions may backtrack without end, its normalisers may multiply a text, and it
may make the library panic or abort. No thread can be stopped in native code, but a process can.
"""

import os
import signal
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import cast

import msgspec

from fedgpt2.errors import TokenizerError, printable
from fedgpt2.model.tokenizer import worker
from fedgpt2.model.tokenizer.ref import MOST_BYTES, MOST_TOKENS
from fedgpt2.system.launch.child import DEVNULL, PIPE, Child, python_command, with_package

__all__ = ["LIMITS", "Limits", "TokenizerProcess"]

_Request = tuple[float, *tuple[object, ...]]

_ID_BYTES = 4
_SPARE_TOKENS = 64  # for each text, beside those that `Limits.tokens_per_byte` allows


@dataclass(frozen=True)
class Limits:
    """What a tokeniser may take; seconds are CPU time. Published tokenisers need less than a tenth of these times."""

    load_seconds: float = 20.0
    encode_seconds: float = 2.0  # for each call, beside:
    seconds_per_megabyte: float = 20.0
    tokens_per_byte: int = 4  # more than 1 only after a normaliser, such as one that splits Korean syllables


LIMITS = Limits()


class TokenizerProcess:
    """A loaded tokeniser. Its process ends with this object, and after any error. Not thread-safe."""

    def __init__(self, file: bytes, limits: Limits, *, apart: bool = False) -> None:
        """Start the process and load `file`. Raises TokenizerError. Blocking.

        `apart`: no call of `encode` affects another, and the process outlives its errors.
        """
        self._limits = limits
        self._is_apart = apart
        self._child = _start(*["apart"] * apart)
        request = limits.load_seconds, file, MOST_TOKENS
        reply = self._ask("be loaded", request, MOST_BYTES)
        pieces, added = cast("tuple[list[bytes], dict[str, int]]", reply)
        self.pieces = pieces  # the bytes of each token, by id
        self.added = added  # the id of each added token

    @property
    def running(self) -> bool:
        """Whether it can encode."""
        return self._child.process.poll() is None

    def encode(self, texts: Sequence[bytes], *, offsets: bool = False) -> list[bytes]:
        """Return the ids of each text (UTF-8) as uint32, and then its `offsets`. Raises TokenizerError. Blocking."""
        size, limits = sum(map(len, texts)), self._limits
        seconds = limits.encode_seconds + limits.seconds_per_megabyte * size / 1e6
        most_tokens = limits.tokens_per_byte * size + _SPARE_TOKENS * (len(texts) + 1)
        most_bytes = _ID_BYTES * most_tokens * (3 if offsets else 1)
        request = seconds, texts, offsets, most_bytes
        if self._is_apart:
            return self._encode_apart(request)
        return cast("list[bytes]", self._ask(f"encode {size:,} bytes", request, most_bytes))

    def _encode_apart(self, request: _Request) -> list[bytes]:
        requests, replies = self._child.pipes
        worker.write_frame(requests, request)
        frames = list(iter(partial(worker.read_frame, replies), b""))
        if not frames:
            raise TokenizerError("the tokeniser fails, or exceeds a limit")
        return msgspec.msgpack.decode(frames[0], type=list[bytes])

    def _ask(self, task: str, request: _Request, most_bytes: int) -> object:
        """Send a request, which begins with its time limit, and return the reply."""
        with ExitStack() as unless_answered:
            unless_answered.callback(self._child.close)  # also after Ctrl-C, or the next request would get this reply
            reply = self._exchange(request, most_bytes)
            if isinstance(reply, str):
                raise TokenizerError(f"the tokeniser cannot {task}: {printable(reply)}")
            unless_answered.pop_all()
        return reply

    def _exchange(self, request: _Request, most_bytes: int) -> object:
        """Return the reply, or why there is none."""
        requests, replies = self._child.pipes
        try:
            worker.write_frame(requests, request)
            return msgspec.msgpack.decode(worker.read_frame(replies, most_bytes))
        except OverflowError:
            return "the result is too long"
        except (EOFError, BrokenPipeError):
            late = self._child.process.wait() == -signal.SIGPROF
            return f"it takes more than {request[0]:.3g} s" if late else "it crashes or needs too much memory"


def _start(*arguments: str) -> Child:
    try:
        return Child(
            python_command(Path(worker.__file__), *arguments),
            stdin=PIPE,
            stdout=PIPE,
            stderr=DEVNULL,  # the library prints its panics
            environment={**with_package(os.environ), "TOKENIZERS_PARALLELISM": "false", "RUST_BACKTRACE": "0"},
        )
    except OSError as error:
        raise TokenizerError(f"the tokeniser's process cannot be started: {error.strerror}") from error
