"""Turn a text into batches. It is tokenised piece by piece, so that training starts at once."""

from collections.abc import Iterator
from itertools import cycle
from pathlib import Path

import torch
from huggingface_hub import hf_hub_download
from tokenizers import Tokenizer
from torch import Tensor
from torch.utils.data import DataLoader

from benchmarks.race.rivals.recipes import BASE, LENGTH, Task

_PIECE = 200_000  # characters, at least, whose sequences are shuffled together
_PIECE_FOR_TOKEN = 32  # characters for each token of a batch, so that a piece fills several


def load_tokenizer() -> Tokenizer:
    """Return GPT-2's tokeniser, from the hub's cache."""
    tokenizer: Tokenizer = Tokenizer.from_file(hf_hub_download(BASE, "tokenizer.json", local_files_only=True))
    return tokenizer


def sequences_of(text: str, tokenizer: Tokenizer, length: int = LENGTH) -> Tensor:
    """Return rows of `length` tokens, each with one more as its last target."""
    return torch.tensor(tokenizer.encode(text).ids).unfold(0, length + 1, length)


def batches(task: Task, readers: int = 0) -> Iterator[Tensor]:
    """Yield batches of this machine's part of the text, for ever. `readers`: processes that tokenise ahead."""
    recipe = task.recipe
    tokenizer = load_tokenizer()
    text = Path(task.text).read_text(encoding="utf-8")
    machines = len(task.addresses)
    count = max(machines, len(text) // max(_PIECE, _PIECE_FOR_TOKEN * recipe.batch * recipe.length))
    size = len(text) // count
    generator = torch.Generator().manual_seed(task.seed)
    pieces = torch.randperm(count, generator=generator).tolist()

    def read(piece: int) -> Tensor:
        return sequences_of(text[piece * size : (piece + 1) * size], tokenizer, recipe.length)

    loader = DataLoader(pieces[task.rank :: machines], None, num_workers=readers, collate_fn=read)  # type: ignore
    for sequences in cycle(loader):
        order = torch.randperm(len(sequences), generator=generator)
        for rows in torch.split(order, recipe.batch):
            if len(rows) == recipe.batch:
                yield sequences[rows]
