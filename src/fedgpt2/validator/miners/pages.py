"""Offer a miner the data of its order as blobs (`--data.share`). Only the assign pool is read, never held-out text."""

from collections.abc import Callable, Iterable
from functools import lru_cache, partial

from fedgpt2.data.corpus import Corpus
from fedgpt2.network.link.blobs import Blob
from fedgpt2.protocol.deal import Range
from fedgpt2.protocol.messages import PAGE_CODEC, BlobRef
from fedgpt2.types import Digest

__all__ = ["Piece", "SharedPages"]

Piece = int | Range  # see `Assignment.pieces`

_REMEMBERED = 1 << 13  # pieces whose digests are kept


class SharedPages:
    """Training data as blobs. A piece is read again when it is sent, so orders hold no text in memory."""

    def __init__(self, corpus: Corpus) -> None:
        self._corpus = corpus
        self._ref = lru_cache(_REMEMBERED)(lambda piece: self._blob(piece).ref)

    def refs(self, pieces: Iterable[Piece]) -> list[BlobRef]:
        """Return digest and length of each piece. Blocking. Raises CorpusError."""
        return [self._ref(piece) for piece in pieces]

    def readers(self, pieces: Iterable[Piece]) -> dict[Digest, Callable[[], Blob]]:
        """Return, by digest, a function that reads each piece. These functions block, and raise CorpusError."""
        return {Digest(self._ref(piece).digest): partial(self._blob, piece) for piece in pieces}

    def _blob(self, piece: Piece) -> Blob:
        tokens = self._corpus.epochs.read([piece]) if isinstance(piece, Range) else self._corpus.slot_page(piece)
        return Blob.of(PAGE_CODEC, b"", memoryview(tokens.tobytes()))
