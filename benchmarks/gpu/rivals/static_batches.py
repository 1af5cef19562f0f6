"""Arrange a rival's data in passes of one shape, as a static compilation and a CUDA graph need them."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice

import numpy as np
import torch

from benchmarks.gpu.rivals.batches import Document, on_device, tensors_of, tokens_in
from benchmarks.gpu.rivals.order import FLAT

_FLAT_TILE = 128  # tokens; a flat row has a multiple of them
_SPARE_DOCUMENTS = 1.5  # the documents that a flat row has room for, relative to their mean number
_CANDIDATES = 64  # the next documents, from which a pass is filled


@dataclass(frozen=True)
class PassShape:
    """A flat row of conversations, or a number of sequences of text."""

    layout: str
    tokens: int  # with padding
    max_documents: int
    longest: int  # tokens of the longest document

    @classmethod
    def fitting(cls, documents: Sequence[Document], layout: str, tokens: float) -> "PassShape":
        """Return a shape for about so many `tokens`, into which each of the `documents` fits."""
        longest = max(len(each.tokens) for each in documents)
        if layout != FLAT:
            rows = max(1, round(tokens / longest))
            return cls(layout, rows * longest, rows, longest)
        length = math.ceil(max(tokens, longest) / _FLAT_TILE) * _FLAT_TILE
        mean_documents = length * len(documents) / tokens_in(documents)
        return cls(layout, length, math.ceil(_SPARE_DOCUMENTS * mean_documents), longest)

    def has_room(self, part: Sequence[Document], document: Document) -> bool:
        """Whether a pass with the documents of `part` can take another."""
        return len(part) < self.max_documents and tokens_in(part) + len(document.tokens) <= self.tokens

    def passes_of(self, step: Sequence[Document]) -> list[list[Document]]:
        """Divide a step into passes, in its order. One that was drawn as so many full passes gets no more."""
        passes: list[list[Document]] = [[]]
        for document in step:
            if not self.has_room(passes[-1], document):
                passes.append([])
            passes[-1].append(document)
        return passes

    def tensors_of(self, part: Sequence[Document], device: torch.device) -> dict[str, torch.Tensor]:
        """Return a model's arguments for a pass. Its padding consists of documents without targets."""
        spare = self.tokens - tokens_in(part)
        lengths = [min(self.longest, spare - start) for start in range(0, spare, self.longest)]
        padded = [*part, *(Document(np.zeros(length, np.int64), length) for length in lengths)]
        tensors = tensors_of(padded, self.layout, torch.device("cpu"))
        if self.layout == FLAT:  # the further documents are empty
            offsets = tensors["cu_seq_lens_q"]
            count = 1 + self.max_documents + math.ceil(self.tokens / self.longest)
            tensors["cu_seq_lens_q"] = torch.nn.functional.pad(offsets, (0, count - len(offsets)), value=self.tokens)
        return on_device(tensors, device)


class Packer:
    """Draws full passes from an endless `source`. A document that does not fit is the first choice for the next one."""

    def __init__(self, source: Iterator[Document]) -> None:
        self._source = source
        self._waiting: list[Document] = []

    def draw(self, shape: PassShape) -> list[Document]:
        """Return the documents of a pass."""
        self._waiting += islice(self._source, max(0, shape.max_documents + _CANDIDATES - len(self._waiting)))
        part: list[Document] = []
        left_over = []
        for document in self._waiting:
            (part if shape.has_room(part, document) else left_over).append(document)
        self._waiting = left_over
        return part
