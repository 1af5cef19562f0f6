"""The program that runs a tokenizer.json for `model.tokenizer.custom`. It imports nothing heavy of this package.

Requests and replies are MessagePack, each after its length (`LENGTH`). The first request is the file, and its reply
has the bytes of each token, the ids of the added ones, and the tokeniser's parts. Each later request is a list of
texts, and its reply has their ids as uint32, and their offsets if it asks. The reply to a request that fails is a
string, and the last one.

The kernel ends this process if a request takes too much CPU time or memory, also in the middle of native code.
"""

import resource
import signal
import struct
import sys
from array import array
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import chain
from typing import IO, TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from tokenizers import Tokenizer


LENGTH = struct.Struct("<Q")

_MEMORY = 2 << 30  # bytes of address space
_MEMORY_PER_BYTE = 400  # further ones for each byte of text; the library needs about 150
_PRINTABLE = (*range(33, 127), *range(161, 173), *range(174, 256))


def byte_symbols() -> dict[int, str]:
    """Map each byte to its character in a byte-level vocabulary: itself if printable, else the next from U+0100."""
    others = sorted(set(range(256)) - set(_PRINTABLE))
    return {byte: chr(byte) for byte in _PRINTABLE} | {byte: chr(256 + i) for i, byte in enumerate(others)}


def write_frame(stream: IO[bytes], value: object) -> None:
    """Send a request or a reply."""
    body = msgspec.msgpack.encode(value)
    stream.writelines((LENGTH.pack(len(body)), body))
    stream.flush()


def read_frame(stream: IO[bytes], most: int = sys.maxsize) -> bytes:
    """Read a request or a reply. Raises EOFError if the sender has ended, OverflowError above `most` bytes."""
    (length,) = LENGTH.unpack(_read(stream, LENGTH.size))
    if length > most:
        raise OverflowError(length)
    return _read(stream, length)


def _read(stream: IO[bytes], length: int) -> bytes:
    data = stream.read(length)
    if len(data) < length:
        raise EOFError
    return data


class _Worker:
    """Answers the requests for one tokeniser."""

    _tokenizer: "Tokenizer"

    def load(self, file: bytes, most_tokens: int) -> tuple[list[bytes], dict[str, int], list[bytes]]:
        """Load a tokenizer.json; return the bytes of each id, the id of each added token, and `_parts`."""
        from tokenizers import Tokenizer, models  # not needed by those who import this module

        tokenizer = self._tokenizer = Tokenizer.from_buffer(file)
        tokenizer.no_padding()
        tokenizer.no_truncation()
        if isinstance(tokenizer.model, models.BPE):
            tokenizer.model.dropout = None  # it would make the tokens random
        size = max(tokenizer.get_vocab().values(), default=-1) + 1
        if not 0 < size <= most_tokens:
            raise ValueError(f"it has {size:,} tokens, not 1 to {most_tokens:,}")
        added = {id_: token.content for id_, token in tokenizer.get_added_tokens_decoder().items()}
        spell = self._spelling()
        pieces = [added[id_].encode() if id_ in added else spell(id_) for id_ in range(size)]
        return pieces, {content: id_ for id_, content in added.items()}, self._parts()

    def _parts(self) -> list[bytes]:
        """Describe the model, normaliser, pre-tokeniser and post-processor in JSON, as the library has read them."""
        tokenizer = self._tokenizer
        model = tokenizer.model
        unknown = getattr(model, "unk_token", None)
        facts = {
            "type": type(model).__name__,
            "has_affixes": any(
                getattr(model, name, "") for name in ("continuing_subword_prefix", "end_of_word_suffix")
            ),
            "lacks_unknown": unknown is not None and model.token_to_id(unknown) is None,
            "byte_fallback": getattr(model, "byte_fallback", False),
            "stripping": [
                each.content for each in tokenizer.get_added_tokens_decoder().values() if each.lstrip or each.rstrip
            ],
        }
        steps = (tokenizer.normalizer, tokenizer.pre_tokenizer, tokenizer.post_processor)
        return [msgspec.json.encode(facts), *(b"null" if each is None else each.__getstate__() for each in steps)]

    def encode(self, texts: list[bytes]) -> list[bytes]:
        """Return the ids of each text, as uint32."""
        encodings = self._tokenizer.encode_batch_fast([text.decode() for text in texts], add_special_tokens=False)
        return [array("I", encoding.ids).tobytes() for encoding in encodings]

    def encode_with_offsets(self, texts: list[bytes]) -> list[bytes]:
        """Return for each text its ids, and then the start and stop of each token in characters, as uint32."""
        encodings = self._tokenizer.encode_batch([text.decode() for text in texts], add_special_tokens=False)
        return [array("I", chain(encoding.ids, *encoding.offsets)).tobytes() for encoding in encodings]

    def _spelling(self) -> Callable[[int], bytes]:
        """Return a function that gives the bytes of a token within a text. The library decodes whole characters."""
        tokenizer = self._tokenizer
        steps = f"{tokenizer.decoder!r} {tokenizer.pre_tokenizer!r}"
        to_byte = {symbol: byte for byte, symbol in byte_symbols().items()} if "ByteLevel(" in steps else {}
        fallback = {f"<0x{byte:02X}>": bytes([byte]) for byte in range(256)} if "ByteFallback(" in steps else {}

        def spell(id_: int) -> bytes:
            token = tokenizer.id_to_token(id_) or ""
            if all(symbol in to_byte for symbol in token):
                return bytes(to_byte[symbol] for symbol in token)
            if token in fallback:
                return fallback[token]
            # decoders treat the first token of a text differently, so one is put in front
            text: str = tokenizer.decoder.decode(["a", token]) if tokenizer.decoder else f"a {token}"
            return text.removeprefix("a").encode()

        return spell


@contextmanager
def _limited(seconds: float, memory: int) -> Iterator[None]:
    if sys.platform == "linux":  # macOS does not apply this limit
        hard = resource.getrlimit(resource.RLIMIT_AS)[1]
        resource.setrlimit(resource.RLIMIT_AS, (memory if hard == resource.RLIM_INFINITY else min(memory, hard), hard))
    signal.setitimer(signal.ITIMER_PROF, seconds)  # counts CPU time, so a busy machine does not reach it sooner
    yield
    signal.setitimer(signal.ITIMER_PROF, 0)


def _serve(requests: IO[bytes], replies: IO[bytes]) -> None:
    """Answer requests. Raises EOFError when there are no more."""
    worker = _Worker()
    seconds, file, most_tokens = msgspec.msgpack.decode(read_frame(requests))
    with _limited(seconds, _MEMORY):
        write_frame(replies, worker.load(file, most_tokens))
    while True:
        _encode_next(worker, requests, replies)


def _encode_next(worker: _Worker, requests: IO[bytes], replies: IO[bytes]) -> None:
    seconds, texts, offsets, most_bytes = msgspec.msgpack.decode(read_frame(requests))
    with _limited(seconds, _MEMORY + _MEMORY_PER_BYTE * sum(map(len, texts))):
        reply = worker.encode_with_offsets(texts) if offsets else worker.encode(texts)
        if len(msgspec.msgpack.encode(reply)) > most_bytes:
            raise OverflowError("the result is too long")
        write_frame(replies, reply)


def _report(kind: type[BaseException], error: BaseException, _traceback: object) -> None:
    """Reply with the error that ends this process, such as a panic of the library."""
    cause = str(error).removeprefix("Cannot instantiate Tokenizer from buffer: ")
    write_frame(sys.stdout.buffer, cause[:200] or kind.__name__)


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    sys.excepthook = _report
    _serve(sys.stdin.buffer, sys.stdout.buffer)
