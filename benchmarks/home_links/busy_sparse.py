"""The sparse codecs beside the GPU of `busy_device.py`, which has no values: the host works on prepared random ones."""

import time
from functools import lru_cache

import numpy as np
import torch
from tests.gpu import second_device
from torch import Tensor

from fedgpt2.training import codec
from fedgpt2.training.codec import deadzone
from fedgpt2.training.codec.base import Entries
from fedgpt2.types import Schema

_STEP = 1e-4  # of a random answer
_FILLED = 0.96  # of the bytes that a sparse codec allows
_PREPARED = 1 << 16  # bytes of code that are drawn at random, and then repeated; a Huffman code gains nothing by that
_PASSES = 12  # of a sparse codec over its entries, on the device


def install() -> None:
    """Let the sparse codecs work with the emulated GPU."""
    deadzone._fit, deadzone._read = fit, read


def answer(schema: Schema, name: str, seed: int) -> bytearray:
    """Return the data of a random answer in the sparse codec `name`."""
    ends, allowed = deadzone._ends(schema), codec.get(name, "gradient")._allowed(schema)  # type: ignore[attr-defined]
    positions, levels, _ = prepared(int(ends[-1]), allowed, seed)
    inside = positions < ends[-1]
    return deadzone._written(positions[inside], levels[inside], ends, torch.full((len(ends),), _STEP))[1]


@lru_cache(2)
def prepared(size: int, allowed: int, seed: int = 0) -> tuple[Tensor, Tensor, Tensor]:
    """Return positions and levels whose code has nearly the `allowed` bytes, and random values for a sample."""
    rng, began, part = np.random.default_rng(seed), time.thread_time(), -(-allowed // _PREPARED)
    count = allowed // part
    for _ in range(3):
        gaps = rng.geometric(part * count / size, count)
        levels = (rng.geometric(0.85, count) + 128 * rng.integers(2, size=count)).astype(np.uint8)
        _, code = deadzone._code(torch.from_numpy(np.cumsum(gaps)), torch.from_numpy(levels))
        count = int(count * _FILLED * allowed / part / len(code))
    made = np.cumsum(np.tile(gaps, part)), np.tile(levels, part), np.tile(rng.laplace(size=1 << 18), 16).astype("f4")
    second_device._count(overhead=time.thread_time() - began)
    return torch.from_numpy(made[0]), torch.from_numpy(made[1]), torch.from_numpy(made[2])


zeros_of = lru_cache(2)(deadzone._zeros)  # of the prepared positions


def fit(values: Tensor, ends: Tensor, units: Tensor, allowed: int) -> tuple[Entries, bytearray]:
    """Do the work of `deadzone._fit` whose first try fits."""
    positions, levels, random = prepared(len(values), allowed)
    torch.aminmax(values)
    sample = random[: len(deadzone._sample(values, ends, units, allowed))]
    deadzone._finest(sample, _FILLED * allowed * len(sample) / len(values))
    for part in values.tensor_split(ends[:-1].tolist()):
        (part.abs() > 1.0).sum().item()  # in place of `nonzero`
    entries = entries_on(values.device, len(positions))
    deadzone._zeros(entries[0])
    gaps, code = deadzone._deflated(zeros_of(positions), levels)
    segments = ends.numpy().astype("<u4").tobytes() + torch.rand(len(ends)).numpy().tobytes()
    return entries, bytearray(deadzone._COUNTS.pack(len(ends), gaps) + segments + code)


def read(data: memoryview, size: int, device: torch.device) -> Entries:
    """Do the work of `deadzone._read`."""
    (ends, _), (_, gaps) = deadzone._segments(data, size), deadzone._COUNTS.unpack_from(data)
    symbols = deadzone._inflated(data[deadzone._COUNTS.size + deadzone._SEGMENT * len(ends) :])
    return entries_on(device, len(torch.from_numpy(symbols).to(device)) - gaps)


def entries_on(device: torch.device, count: int) -> Entries:
    """Return so many entries, after the device's work on them."""
    positions = torch.empty(count, dtype=torch.int64, device=device)
    for _ in range(_PASSES):
        positions.add_(1)
    return positions, torch.empty(count, device=device)
