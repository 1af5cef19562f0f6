"""Tables of the memory that a program keeps from round to round, and the table of a miner.

Estimates of memory add up such a table. The validator's is in `validator.step.device_needs`. `model.lora.spec` has
what a frozen base and a pass through it need, and `validator.run.length` the rule of thumb for a sequence's length.
"""

from collections.abc import Mapping
from typing import NamedTuple

from fedgpt2.training.algorithms.interface import Algorithm
from fedgpt2.training.codec import decoded_bytes
from fedgpt2.types import Schema


class Buffer(NamedTuple):
    """Memory that a validator or miner keeps from round to round."""

    size: int  # bytes; 0 if the run has no such buffer
    on_host: bool = False  # whether it stays on the host although the run has a GPU
    is_saved: bool = False  # whether checkpoints hold it


Buffers = Mapping[str, Buffer]


def on_device(buffers: Buffers) -> int:
    """Return the bytes of the `buffers` that are on a GPU."""
    return sum(each.size for each in buffers.values() if not each.on_host)


def saved_bytes(buffers: Buffers) -> int:
    """Return the bytes of the `buffers` that a checkpoint holds."""
    return sum(each.size for each in buffers.values() if each.is_saved)


def on_host(buffers: Buffers) -> int:
    """Return the bytes of the `buffers` that stay on the host although the run has a GPU."""
    return sum(each.size for each in buffers.values() if each.on_host)


def miner_buffers(schema: Schema, algorithm: Algorithm | None = None) -> Buffers:
    """Return the buffers that a miner has for one run. A frozen base is not among them, because runs share it.

    `schema`: the trained tensors.
    `algorithm`: that of the run's orders; None: count only what every `Workspace` allocates.
    """
    body = decoded_bytes(schema)
    copies = algorithm.buffers if algorithm else 0
    return {
        "weights": Buffer(body),
        "gradient": Buffer(body),  # also holds new weights or an update while they are applied
        "algorithm": Buffer(copies * body),  # its own weights, optimizer and residual, as far as it has them
    }
