"""One machine of a rival, which trains until it is killed: python -m benchmarks.race.rivals TASK_AS_JSON.

The end of the run is unknown, so the learning rate stays level, and a running average of the weights takes the place
of a decay. The first machine saves that average in its working directory, as TOKENS.safetensors.
"""

import os
import sys
import time
from collections.abc import Mapping, Sequence
from functools import partial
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
from benchmarks.race.rivals.recipes import Recipe, Task

_WARMUP_STEPS = 4
_AVERAGE_POWER = 16  # a step counts in the average by about this power of its number
_PRINT_EVERY = 16  # steps; the host waits for the GPU to print a loss
_GPU_READERS = min(4, os.cpu_count() or 1)
_DEVICE = "cuda" if torch.cuda.is_available() else "cpu"


class Average:
    """The running average of the weights, which saves itself on time."""

    def __init__(self, weights: Mapping[str, nn.Parameter], task: Task) -> None:
        self._weights = weights
        self._task = task
        self._means = {name: weight.detach().clone() for name, weight in weights.items()}
        self._saved_interval = 0

    def add(self, step: int) -> None:
        """Take in the weights after a step, which counts from 1."""
        weights = [weight.detach() for weight in self._weights.values()]
        torch._foreach_lerp_(list(self._means.values()), weights, (1 + _AVERAGE_POWER) / (step + _AVERAGE_POWER))
        task = self._task
        interval = int((time.monotonic() - task.began) / task.save_every)
        if interval > self._saved_interval:
            self._saved_interval = interval
            tokens = step * task.recipe.batch * task.recipe.length * len(task.addresses)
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
    muon = partial(torch.optim.Muon, adjust_lr_fn="match_rms_adamw") if _DEVICE == "cuda" else Muon
    optimizers: list[Optimizer] = [muon(matrices, recipe.lr, momentum=0.8, weight_decay=0.1)]
    if others:
        optimizers.append(AdamW(others, recipe.lr, betas=(0.8, 0.99), weight_decay=0.1, fused=True))
    return optimizers


def train(model: nn.Module, optimizers: Sequence[Optimizer], average: Average, task: Task, dtype: torch.dtype) -> None:
    """Take steps for ever, with matrix products in `dtype`."""
    warmups = [LinearLR(optimizer, 1 / (1 + _WARMUP_STEPS), total_iters=_WARMUP_STEPS) for optimizer in optimizers]
    is_on_gpu = _DEVICE == "cuda"
    loss_of = torch.compile(mean_loss) if is_on_gpu else mean_loss
    for step, batch in enumerate(batches(task, _GPU_READERS if is_on_gpu else 0), 1):
        with torch.autocast(_DEVICE, dtype, enabled=dtype != torch.float32):
            loss = loss_of(model, batch.pin_memory().to(_DEVICE, non_blocking=True) if is_on_gpu else batch)
        torch.autograd.backward(loss)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        for optimizer, warmup in zip(optimizers, warmups, strict=True):
            optimizer.step()
            warmup.step()
        model.zero_grad()
        if task.rank == 0:
            average.add(step)
        if not step % _PRINT_EVERY:
            print(f"step {step}  {time.monotonic() - task.began:.1f} s  loss {loss.item():.3f}", flush=True)


def main(task: Task) -> None:
    """Train as the recipe's rival. Each imports only what it uses, because the clock runs."""
    torch.set_num_threads(1)
    dtype = fastest_dtype(_DEVICE)
    torch.manual_seed(task.seed)
    model = build_model(task.job, dtype).to(_DEVICE)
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
