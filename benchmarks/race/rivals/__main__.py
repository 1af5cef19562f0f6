"""One machine of a rival, which trains until it is killed: python -m benchmarks.race.rivals TASK_AS_JSON.

The end of the run is unknown, so the learning rate stays level, and a running average of the weights takes the place
of a decay. The first machine saves that average in its working directory, as TOKENS.safetensors.
"""

import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec
import torch
from safetensors.torch import save_file
from torch import nn
from torch.optim import AdamW, Optimizer
from torch.optim.lr_scheduler import LinearLR

from benchmarks.race.rivals.arithmetic import fastest_dtype
from benchmarks.race.rivals.data import batches
from benchmarks.race.rivals.models import build_model, mean_loss, trained_weights
from benchmarks.race.rivals.muon import Muon
from benchmarks.race.rivals.recipes import LENGTH, Recipe, Task

_WARMUP_STEPS = 4
_AVERAGE_POWER = 16  # a step counts in the average by about this power of its number


class Average:
    """The running average of the weights, which saves itself on time."""

    def __init__(self, weights: Mapping[str, nn.Parameter], task: Task) -> None:
        self._weights = weights
        self._task = task
        self._means = {name: weight.detach().clone() for name, weight in weights.items()}
        self._saved_interval = 0

    def add(self, step: int) -> None:
        """Take in the weights after a step, which counts from 1."""
        for name, weight in self._weights.items():
            self._means[name].lerp_(weight.detach(), (1 + _AVERAGE_POWER) / (step + _AVERAGE_POWER))
        task = self._task
        interval = int((time.monotonic() - task.began) / task.save_every)
        if interval > self._saved_interval:
            self._saved_interval = interval
            tokens = step * task.recipe.batch * LENGTH * len(task.addresses)
            save_file(self._means, "unfinished")
            Path("unfinished").rename(f"{tokens:012}.safetensors")


def build_optimizers(weights: Mapping[str, nn.Parameter], recipe: Recipe) -> list[Optimizer]:
    """Return Muon for the blocks' matrices, and AdamW for the other weights if there are any."""
    matrices = []
    others = []
    for name, weight in weights.items():
        if weight.ndim == 2 and ".h." in name:
            matrices.append(weight)
        else:
            others.append(weight)
    optimizers: list[Optimizer] = [Muon(matrices, recipe.lr, momentum=0.8, weight_decay=0.1)]
    if others:
        optimizers.append(AdamW(others, recipe.lr, betas=(0.8, 0.99), weight_decay=0.1, fused=True))
    return optimizers


def train(model: nn.Module, optimizers: Sequence[Optimizer], average: Average, task: Task, dtype: torch.dtype) -> None:
    """Take steps for ever, with matrix products in `dtype`."""
    warmups = [LinearLR(optimizer, 1 / (1 + _WARMUP_STEPS), total_iters=_WARMUP_STEPS) for optimizer in optimizers]
    for step, batch in enumerate(batches(task), 1):
        with torch.autocast("cpu", dtype, enabled=dtype != torch.float32):
            loss = mean_loss(model, batch)
        torch.autograd.backward(loss)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        for optimizer, warmup in zip(optimizers, warmups, strict=True):
            optimizer.step()
            warmup.step()
        model.zero_grad()
        if task.rank == 0:
            average.add(step)
        print(f"step {step}  {time.monotonic() - task.began:.1f} s  loss {loss.item():.3f}", flush=True)


def main(task: Task) -> None:
    """Train as the recipe's rival. Each imports only what it uses, because the clock runs."""
    torch.set_num_threads(1)
    dtype = fastest_dtype()
    torch.manual_seed(task.seed)
    model = build_model(task.job, dtype)
    weights = trained_weights(model)
    optimizers = build_optimizers(weights, task.recipe)
    average = Average(weights, task)
    if task.recipe.rival == "ddp":
        from benchmarks.race.rivals.ddp import distributed

        train(distributed(model, task), optimizers, average, task, dtype)
    else:
        from benchmarks.race.rivals.diloco import streaming

        with streaming(list(weights.values()), optimizers[-1], task):
            train(model, optimizers, average, task, dtype)


if __name__ == "__main__":
    main(msgspec.json.decode(sys.argv[1], type=Task))
