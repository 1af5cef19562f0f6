"""The rival of each job and its settings: the best of DDP and torchft, with three recipes each, in short trials.

The recipe of `small` has had no trial, because that needs a GPU.
"""

from dataclasses import dataclass
from typing import Literal

BASE = "distilbert/distilgpt2"
LORA_RANK = 16
LENGTH = 128  # tokens of a sequence, unless a recipe has more


@dataclass(frozen=True)
class Recipe:
    """The hyperparameters of a rival."""

    rival: Literal["ddp", "torchft"]
    lr: float
    batch: int  # sequences in a step of one machine
    length: int = LENGTH
    power_rank: int = 0  # of DDP's PowerSGD; 0: gradients in fp16
    # torchft
    sync_every: int = 0  # steps between two exchanges
    delay: int = 0  # steps that go on while the weights travel
    outer_lr: float = 0.0
    outer_momentum: float = 0.0


@dataclass(frozen=True, kw_only=True)
class Task:
    """What one machine of a rival is to do."""

    job: str
    recipe: Recipe
    text: str  # the file to train on
    seed: int
    rank: int  # the index of this machine in `addresses`
    addresses: list[str]
    began: float  # the start of the command, by `time.monotonic`
    save_every: float  # seconds of the wall clock


RECIPES = {
    "nano": Recipe("torchft", 5e-3, batch=4, sync_every=48, delay=16, outer_lr=1.0, outer_momentum=0.6),
    "lora": Recipe("ddp", 6e-3, batch=4),  # ahead of 8 and of PowerSGD on a Zen 3; with bf16, 8 is better
    # 498 MB take 200 s on a home link, in which the fastest cards take 6,000 steps
    "small": Recipe("torchft", 2e-3, 16, length=1024, sync_every=6400, delay=6000, outer_lr=1.0, outer_momentum=0.6),
}
