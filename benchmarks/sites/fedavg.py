"""The rival's training: a site's local steps in a round of FedAvg. It imports nothing of the product.

As in Flower's own example for language models, a site has a new optimizer in each round. Unlike ours, it holds no rows
out, and never evaluates.
"""

import random
from collections.abc import Sequence
from pathlib import Path

import torch
from torch import nn
from transformers import AutoTokenizer

from benchmarks.race.rivals.models import build_model, trained_weights
from benchmarks.race.rivals.muon import Muon
from benchmarks.race.rivals.recipes import BASE
from benchmarks.sites.examples import Example, predict, tokenised
from benchmarks.sites.runs import EPOCHS, RECIPES, ROUNDS
from benchmarks.sites.splits import read_rows

_BATCH = 8  # rows
_WARMUP = 3  # steps
_MUON_MOMENTUM = 0.8


def initial_model(seed: int) -> nn.Module:
    """Return the base with new adapters, of our rank and on our layers."""
    torch.manual_seed(seed)
    return build_model("lora")


def read_examples(file: Path) -> list[Example]:
    """Return the examples of a site's file."""
    return tokenised(read_rows(file), AutoTokenizer.from_pretrained(BASE, local_files_only=True))


def batches_of_round(count: int, round_: int, seed: int) -> list[list[int]]:
    """Return the indices of the examples for each step of a round. The rounds count from 0, and share the epochs."""
    chance = random.Random(seed)  # noqa: S311  (an order, not a secret)
    order = [index for _ in range(EPOCHS) for index in chance.sample(range(count), count)]
    share = order[len(order) * round_ // ROUNDS : len(order) * (round_ + 1) // ROUNDS]
    steps = -(-len(share) // _BATCH)
    return [share[step::steps] for step in range(steps)]


def train_round(model: nn.Module, examples: Sequence[Example], recipe: str, round_: int, seed: int) -> None:
    """Take a site's steps of one round. The rate falls to 0 in the second half of the run."""
    rule, peak = RECIPES[recipe]
    weights = list(trained_weights(model).values())
    if rule == "Muon":
        optimizer = Muon(weights, peak, _MUON_MOMENTUM, weight_decay=0)
    else:
        optimizer = torch.optim.AdamW(weights, peak, weight_decay=0)
    batches = batches_of_round(len(examples), round_, seed)
    for step, batch in enumerate(batches, round_ * len(batches)):
        remaining = 1 - step / (ROUNDS * len(batches))
        optimizer.param_groups[0]["lr"] = peak * min((step + 1) / _WARMUP, 1, 2 * remaining)
        logits, targets, _ = predict(model, [examples[index] for index in batch])
        nn.functional.cross_entropy(logits, targets).backward()
        nn.utils.clip_grad_norm_(weights, 1.0)
        optimizer.step()
        optimizer.zero_grad()


def train_in_one_process(files: Sequence[Path], recipe: str, seed: int, export: Path) -> None:
    """Do what the app does, without Flower's runtime, which starts a process for each site and round."""
    model = initial_model(seed)
    weights = list(trained_weights(model).values())
    sites = [read_examples(file) for file in files]
    total = sum(map(len, sites))
    common = nn.utils.parameters_to_vector(weights).detach()
    for round_ in range(ROUNDS):
        mean = torch.zeros_like(common)
        for examples in sites:
            nn.utils.vector_to_parameters(common.clone(), weights)
            train_round(model, examples, recipe, round_, seed)
            mean += nn.utils.parameters_to_vector(weights).detach() * len(examples) / total
        common = mean
    nn.utils.vector_to_parameters(common, weights)
    model.save_pretrained(export, save_embedding_layers=False)
