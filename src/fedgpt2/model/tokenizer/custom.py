"""Any tokeniser other than GPT-2's: a tokenizer.json, the format of Hugging Face's `tokenizers` library.

It runs in a process of its own, within limits, because the file is untrusted: its regular expressions may backtrack
without end, its normalisers may multiply a text, and it may make the library panic or abort. No thread can be stopped
in native code, but a process can. `worker` is the program of that process.
"""

import os
import signal
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from subprocess import DEVNULL, PIPE
from threading import Lock
from typing import cast

import blake3
import msgspec
import numpy as np

from fedgpt2.errors import TokenizerError, printable
from fedgpt2.model.tokenizer import worker
from fedgpt2.model.tokenizer.interface import Offsets, Tokenizer, Tokens
from fedgpt2.model.tokenizer.post_processor import begin_of
from fedgpt2.model.tokenizer.ref import MOST_BYTES, MOST_TOKENS, TokenizerRef
from fedgpt2.system.launch.child import Child, python_command, with_package
from fedgpt2.types import AddedToken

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


class CustomTokenizer(Tokenizer):
    """Gives the library's tokens, without padding, truncation, dropout and the special tokens of a template."""

    def __init__(self, file: bytes, end_of_text: int | str, limits: Limits = LIMITS) -> None:
        """Load a tokenizer.json; `end_of_text` is an id, or an added token. Raises TokenizerError. Blocking."""
        if len(file) > MOST_BYTES:
            raise TokenizerError(f"the tokeniser has {len(file):,} bytes; at most {MOST_BYTES:,} are possible")
        self.file = file
        self._limits = limits
        self._lock = Lock()
        self._process = TokenizerProcess(file, limits)
        self.parts = self._process.parts  # see `TokenizerProcess`
        self._pieces = self._process.pieces
        self.added_ids: Mapping[str, int] = self._process.added  # added token -> its id
        if isinstance(end_of_text, str) and end_of_text not in self.added_ids:
            raise TokenizerError(f"the tokeniser has no added token {end_of_text[:40]!r} for the end of a text")
        self.size = len(self._pieces)
        self.size_without_added = max({*range(self.size)}.difference(self.added_ids.values()), default=-1) + 1
        self.end_of_text = self.added_ids[end_of_text] if isinstance(end_of_text, str) else end_of_text
        self._ref = TokenizerRef(blake3.blake3(file).hexdigest(), len(file), self.size, self.end_of_text)

    @classmethod
    def named(cls, ref: TokenizerRef, file: bytes) -> "CustomTokenizer":
        """Load the tokeniser that `ref` names. Raises TokenizerError, also if `file` is another one. Blocking."""
        if (blake3.blake3(file).hexdigest(), len(file)) != (ref.digest, ref.length):
            raise TokenizerError(f"the tokeniser is not the one with the digest {ref.digest[:16]}")
        tokenizer = cls(file, ref.end_of_text)
        if tokenizer.size != ref.size:
            raise TokenizerError(f"the tokeniser has {tokenizer.size:,} tokens, not {ref.size:,}")
        return tokenizer

    @property
    def name(self) -> TokenizerRef:
        """See `Tokenizer`."""
        return self._ref

    @property
    def added(self) -> tuple[AddedToken, ...]:
        """None, since the file has them all."""
        return ()

    @cached_property
    def begin(self) -> int | None:
        """See `Tokenizer`. Since version 5, transformers follows the file alone, and ignores `add_bos_token`."""
        begin = begin_of(msgspec.json.decode(self.file, type=_File).post_processor)
        return begin if begin is not None and begin < self.size else None

    def encode_each(self, texts: Sequence[str]) -> list[Tokens]:
        """See `Tokenizer`."""
        return [self._checked(ids) for ids in self._encode(texts, offsets=False)]

    def encode_with_offsets(self, texts: Sequence[str]) -> list[tuple[Tokens, Offsets]]:
        """See `Tokenizer`."""
        replies = (np.split(words, [len(words) // 3]) for words in self._encode(texts, offsets=True))
        return [(self._checked(ids), offsets.reshape(-1, 2).astype(np.int64)) for ids, offsets in replies]

    def _encode(self, texts: Sequence[str], *, offsets: bool) -> list[Tokens]:
        with self._lock:
            if not self._process.running:
                self._process = TokenizerProcess(self.file, self._limits)
            encoded = self._process.encode([text.encode(errors="replace") for text in texts], offsets=offsets)
        return [np.frombuffer(words, np.uint32) for words in encoded]

    def _checked(self, ids: Tokens) -> Tokens:
        if ids.max(initial=0) >= self.size:
            raise TokenizerError("the tokeniser gives a token that is not in its vocabulary")
        return ids.astype(self.dtype)

    def decode(self, tokens: Iterable[int]) -> bytes:
        """See `Tokenizer`."""
        return b"".join(self._pieces[token] for token in tokens if token < self.size)

    def for_prompts(self) -> Tokenizer:
        """See `Tokenizer`."""
        return self


class TokenizerProcess:
    """A loaded tokeniser. Its process ends with this object, and after any error. Not thread-safe."""

    def __init__(self, file: bytes, limits: Limits) -> None:
        """Start the process and load `file`. Raises TokenizerError. Blocking."""
        self._limits = limits
        self._child = _start()
        request = limits.load_seconds, file, MOST_TOKENS
        reply = self._ask("be loaded", request, MOST_BYTES)
        pieces, added, parts = cast("tuple[list[bytes], dict[str, int], list[bytes]]", reply)
        self.pieces = pieces  # the bytes of each token, by id
        self.added = added  # the id of each added token
        self.parts = parts  # JSON on its model, normaliser, pre-tokeniser and post-processor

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
        return cast("list[bytes]", self._ask(f"encode {size:,} bytes", request, most_bytes))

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


def _start() -> Child:
    try:
        return Child(
            python_command(Path(worker.__file__)),
            stdin=PIPE,
            stdout=PIPE,
            stderr=DEVNULL,  # the library prints its panics
            environment={**with_package(os.environ), "TOKENIZERS_PARALLELISM": "false", "RUST_BACKTRACE": "0"},
        )
    except OSError as error:
        raise TokenizerError(f"the tokeniser's process cannot be started: {error.strerror}") from error


class _File(msgspec.Struct):
    post_processor: object = None
