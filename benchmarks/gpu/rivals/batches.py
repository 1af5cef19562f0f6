"""Read a rival's data, and arrange it in steps and passes."""

import json
import math
import random
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, islice
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from benchmarks.gpu.rivals.order import FLAT

IGNORED = -100  # the label of a token that is not learnt
_SORTED_STEPS = 64  # among which padded conversations are grouped by length; transformers' Trainer takes 50
_PADDED_TO = 8


class Document(NamedTuple):
    """A conversation, or a sequence of plain text."""

    tokens: NDArray[np.integer[Any]]
    first_target: int


def read_documents(file: Path, tokeniser: Any, sequence: int, most: int | None = None) -> list[Document]:  # noqa: ANN401
    """Tokenise the first `most` lines of a file with conversations or texts."""
    with file.open() as lines:
        rows = [json.loads(line) for line in islice(lines, most)]
    if "text" in rows[0]:
        texts = tokeniser([row["text"] for row in rows], add_special_tokens=False, verbose=False).input_ids
        return sequences_of(np.concatenate([[tokeniser.eos_token_id, *text] for text in texts]), sequence)

    def encode(chats: list[Any], **options: bool) -> list[list[int]]:
        texts = tokeniser.apply_chat_template(chats, tokenize=False, **options)
        return list(tokeniser(texts, add_special_tokens=False).input_ids)

    whole = encode([row["messages"] for row in rows])
    prompts = encode([row["messages"][:-1] for row in rows], add_generation_prompt=True)
    return [Document(np.array(tokens), len(prompt)) for tokens, prompt in zip(whole, prompts, strict=True)]


def sequences_of(tokens: NDArray[np.integer[Any]], length: int) -> list[Document]:
    """Cut a stream of tokens into whole sequences."""
    return [Document(row, 1) for row in tokens[: len(tokens) // length * length].reshape(-1, length)]


def tokens_in(documents: Sequence[Document]) -> int:
    """Return the number of tokens, without padding."""
    return sum(len(each.tokens) for each in documents)


def targets_in(documents: Sequence[Document]) -> int:
    """Return the number of tokens that are learnt."""
    return sum(len(each.tokens) - each.first_target for each in documents)


def steps_of(documents: Sequence[Document], sizes: Sequence[int], layout: str) -> Iterator[list[Document]]:
    """Yield the documents of steps with about these `sizes`, in shuffled epochs. Rounding errors do not add up."""
    draw = random.Random(0)  # noqa: S311  (an order, not a secret)
    source = epochs_of(documents, draw)
    owed = 0
    for first in range(0, len(sizes), _SORTED_STEPS):
        some_sizes = sizes[first : first + _SORTED_STEPS]
        owed += sum(some_sizes)
        drawn = []
        while owed > 0:
            drawn.append(next(source))
            owed -= len(drawn[-1].tokens)
        if layout != FLAT:
            drawn.sort(key=lambda each: len(each.tokens))

        turns = draw.sample(range(len(some_sizes)), len(some_sizes))  # or the lengths would rise from step to step
        steps = dict(zip(turns, _cut(drawn, [some_sizes[turn] for turn in turns]), strict=True))
        yield from (steps[turn] for turn in sorted(steps) if steps[turn])


def passes_of(step: list[Document], most_tokens: float) -> list[list[Document]]:
    """Divide a step into equal passes of about `most_tokens` at most."""
    count = max(1, math.ceil(tokens_in(step) / most_tokens))
    return [part for part in _cut(step, [tokens_in(step) / count] * count) if part]


def tensors_of(documents: Sequence[Document], layout: str, device: torch.device) -> dict[str, torch.Tensor]:
    """Return the arguments of a model of transformers. Padding stands on the right, so it needs no mask."""
    labels = [np.concatenate([[IGNORED] * first, tokens[first:]]) for tokens, first in documents]
    tokens = [each.tokens for each in documents]
    if layout == FLAT:
        columns = {"input_ids": tokens, "labels": labels, "position_ids": [np.arange(len(each)) for each in tokens]}
        arrays = {name: np.concatenate(column)[None] for name, column in columns.items()}
    else:
        arrays = {"input_ids": _padded(tokens, 0), "labels": _padded(labels, IGNORED)}

    tensors = {name: torch.from_numpy(array.astype(np.int64)) for name, array in arrays.items()}
    if layout == FLAT:
        tensors["cu_seq_lens_q"] = torch.tensor([0, *accumulate(map(len, tokens))], dtype=torch.int32)
    return on_device(tensors, device)


def on_device(tensors: Mapping[str, torch.Tensor], device: torch.device) -> dict[str, torch.Tensor]:
    """Copy tensors from the host, which does not wait for that."""
    if device.type == "cpu":
        return dict(tensors)
    return {name: tensor.pin_memory().to(device, non_blocking=True) for name, tensor in tensors.items()}


def epochs_of(documents: Sequence[Document], draw: random.Random) -> Iterator[Document]:
    """Yield the documents without end, in a new order for each epoch."""
    while True:
        yield from draw.sample(documents, len(documents))


def _cut(documents: list[Document], sizes: Sequence[float]) -> list[list[Document]]:
    """Cut a list into parts with about so many tokens. The last one takes the rest."""
    lengths = np.array([len(each.tokens) for each in documents])
    ends = np.searchsorted(np.cumsum(lengths) - lengths / 2, np.cumsum(sizes[:-1])).tolist()
    return [documents[start:end] for start, end in zip([0, *ends], [*ends, len(documents)], strict=True)]


def _padded(rows: Sequence[NDArray[Any]], filler: int) -> NDArray[np.int64]:
    width = math.ceil(max(map(len, rows)) / _PADDED_TO) * _PADDED_TO
    padded = np.full((len(rows), width), filler, np.int64)
    for target, row in zip(padded, rows, strict=True):
        target[: len(row)] = row
    return padded
