"""Rows as tokens in the product's plain chat template, and what a GPT-2 predicts for their answers."""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn
from transformers import PreTrainedTokenizerBase

from benchmarks.sites.splits import Row


class Example(NamedTuple):
    """The tokens of a row. The answer ends with the token for the end of a text."""

    prompt: list[int]
    answer: list[int]


class Predictions(NamedTuple):
    """One entry for each token of the answers."""

    logits: Tensor
    targets: Tensor
    owners: Tensor  # the index of the example


def tokenised(rows: Sequence[Row], tokenizer: PreTrainedTokenizerBase) -> list[Example]:
    """Return the example of each row."""
    prompts = tokenizer([f"User: {question}\n\nAssistant:" for question, _ in rows]).input_ids
    answers = tokenizer([f" {answer}{tokenizer.eos_token}" for _, answer in rows]).input_ids
    return list(map(Example, prompts, answers))


def predict(model: nn.Module, examples: Sequence[Example]) -> Predictions:
    """Predict each token of the answers from the true ones before it.

    The examples share one sequence, which saves the padding, and a mask keeps them apart.
    """
    entries = []
    for owner, (prompt, answer) in enumerate(examples):
        whole = prompt + answer
        for place in range(len(whole) - 1):
            entries.append((whole[place], whole[place + 1], place, owner, place + 1 >= len(prompt)))
    tokens, targets, places, owners, in_answer = map(torch.tensor, zip(*entries, strict=True))
    is_visible = (owners[:, None] == owners).tril()
    mask = torch.where(is_visible, 0.0, -torch.inf)
    output = model.transformer(tokens[None], position_ids=places[None], attention_mask=mask[None, None])
    logits = model.lm_head(output.last_hidden_state[0, in_answer])
    return Predictions(logits, targets[in_answer], owners[in_answer])
