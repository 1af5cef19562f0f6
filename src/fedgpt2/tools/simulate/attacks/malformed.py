"""Attacks that send invalid or useless values, a wrong header, or nothing."""

import json
import math
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from jaxtyping import Float32
from torch import Tensor

from fedgpt2.errors import PeerError, Reason, Refused
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.tools.simulate.attacks.base import Attack, RoundView, Submission, encode
from fedgpt2.types import Digest

Entry = dict[str, Any]  # what a header says of one tensor: dtype, shape and data_offsets

_UNKNOWN = Digest("0" * 64)


def one_value(value: float) -> Callable[[RoundView, int], Float32[Tensor, " d"]]:
    """Return a function that makes gradients of zeros except for one `value`, at a different index for each miner."""

    def row(view: RoundView, i: int) -> Tensor:
        zeros = torch.zeros_like(view.weights)
        zeros[i % len(zeros)] = value
        return zeros

    return row


def denormal(view: RoundView, i: int) -> Float32[Tensor, " d"]:
    """Return a gradient of denormal numbers, different for each miner."""
    return torch.full_like(view.weights, 1e-40 * (i + 1))


def changed_header(change: Callable[[dict[str, Entry], str], None]) -> Attack:
    """Make an attack that sends zeros with an invalid header.

    `change` gets the header's entries, which it edits, and the name of the largest tensor.
    """

    def attack(view: RoundView) -> Sequence[Submission]:
        zeros = _zeros(view)
        entries: dict[str, Entry] = json.loads(zeros.header[PREFIX:])
        change(entries, max(entries, key=lambda name: math.prod(entries[name]["shape"])))
        text = json.dumps(entries, separators=(",", ":")).encode().ljust(len(zeros.header) - PREFIX)
        return [replace(zeros, header=struct.pack("<Q", len(text)) + text)] * view.f

    return attack


def wrong_names(entries: dict[str, Entry], name: str) -> None:
    """Declare the tensor, in the header, under another name."""
    entries[f"{name}s"] = entries.pop(name)


def wrong_shapes(entries: dict[str, Entry], name: str) -> None:
    """Declare the tensor, in the header, as transposed; a vector, as a matrix of one row."""
    shape = entries[name]["shape"]
    entries[name]["shape"] = shape[::-1] if len(shape) > 1 else [1, *shape]


def wrong_dtypes(entries: dict[str, Entry], name: str) -> None:
    """Declare the tensor, in the header, as integers of the same size."""
    entries[name]["dtype"] = {"F32": "I32", "BF16": "I16"}.get(entries[name]["dtype"], "I8")


def oversize(view: RoundView) -> Sequence[Submission]:
    """Send a body of zeros that is one byte longer than the order allows."""
    zeros = _zeros(view)
    data = memoryview(bytearray(view.orders[0].caps.answer_bytes + 1 - len(zeros.header)))
    return [replace(zeros, data=data)] * view.f


@dataclass
class Stale:
    """Sends zeros as a gradient at the previous round's weights; in the first round, at weights that do not exist."""

    parent: Digest = _UNKNOWN

    def __call__(self, view: RoundView) -> Sequence[Submission]:
        """Return the same submission for each miner; the validator refuses it before it fetches the body."""
        parent, self.parent = self.parent, Digest(view.orders[0].parent)
        return [replace(_zeros(view), parent=parent)] * view.f


def late(detail: str) -> Attack:
    """Make an attack that sends nothing by the deadline; `detail`: text of the error in the validator's record."""

    def attack(view: RoundView) -> Sequence[PeerError]:
        return [Refused(Reason.LATE, detail) for _ in view.orders]

    return attack


def _zeros(view: RoundView) -> Submission:
    """Return a gradient of zeros, which fits all orders of the round."""
    return encode(view.orders[0], torch.zeros_like(view.weights))
