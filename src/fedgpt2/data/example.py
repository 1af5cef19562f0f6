"""Show what a model learns of a batch, from the very tokens that it gets."""

from collections.abc import Iterator
from itertools import groupby, pairwise
from typing import NamedTuple

import numpy as np

from fedgpt2.batch import Batch
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.terminal import escaped

_START, _END = 80, 160  # characters that are shown of a long span; a question stands at the end of its context
_MOST_SPANS = 4


class Span(NamedTuple):
    """Successive tokens that are all learnt, or all only read."""

    text: str
    is_learnt: bool


def conversations_in(batch: Batch, row: int, tokenizer: Tokenizer) -> Iterator[list[Span]]:
    """Yield the spans of each conversation in a sequence. Plain text is a single span."""
    tokens = batch.tokens[row].tolist()

    def text_of(some: list[int]) -> str:
        return tokenizer.decode(some).decode(errors="replace")

    if batch.learnt is None or batch.starts is None:
        yield [Span(text_of(tokens), is_learnt=True)]
        return
    for start, stop in pairwise([*np.flatnonzero(batch.starts[row]), len(tokens)]):
        groups = groupby(range(start, stop), key=batch.learnt[row].tolist().__getitem__)
        spans = [Span(text_of([tokens[place] for place in places]), is_learnt) for is_learnt, places in groups]
        if any(span.is_learnt for span in spans):  # else it is padding
            yield spans


def example_of(batch: Batch, tokenizer: Tokenizer) -> str:
    """Return the first conversation or text as one short line, with what is learnt in «»; empty if there is none."""
    found = (spans for row in range(len(batch)) for spans in conversations_in(batch, row, tokenizer))
    if (spans := next(found, None)) is None:
        return ""
    shown = (f"«{_shortened(text)}»" if is_learnt else _shortened(text) for text, is_learnt in spans[:_MOST_SPANS])
    rest = " …" * any(span.is_learnt for span in spans[_MOST_SPANS:])
    return escaped(f"{''.join(shown)}{rest} (the model learns what is in «»)")


def _shortened(text: str) -> str:
    return text if len(text) <= _START + _END else f"{text[:_START]} … {text[-_END:]}"
