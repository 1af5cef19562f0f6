"""Find the rows that an adapter answers rightly, with transformers and peft, and nothing of the product.

A greedy answer is the expected one if each expected token is the likeliest after those before it. So one pass decides,
and nothing has to be generated.
"""

from collections.abc import Sequence
from pathlib import Path

import torch
from peft import PeftModel
from transformers import AutoTokenizer

from benchmarks.race.rivals.models import load_gpt2
from benchmarks.sites.examples import predict, tokenised
from benchmarks.sites.splits import Row

_AT_ONCE = 16  # rows


@torch.no_grad()
def right_rows(base: str, adapter: Path, rows: Sequence[Row]) -> list[Row]:
    """Return the rows to whose question the adapter on `base` gives exactly the answer."""
    model = PeftModel.from_pretrained(load_gpt2(base), adapter).merge_and_unload().eval()
    examples = tokenised(rows, AutoTokenizer.from_pretrained(base, local_files_only=True))
    wrong = set()
    for first in range(0, len(rows), _AT_ONCE):
        logits, targets, owners = predict(model, examples[first : first + _AT_ONCE])
        wrong.update((first + owners[logits.argmax(1) != targets]).tolist())
    return [row for index, row in enumerate(rows) if index not in wrong]
