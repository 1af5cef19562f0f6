"""Tables of the memory that a program keeps from round to round, and the table of a miner.

Estimates of memory add up such a table. The validator's is in `validator.step.device_needs`. `model.lora.spec` has
what a frozen base and a pass through it need, and `validator.run.length` the rule of thumb for a sequence's length.

Here, `body` is the size in bytes of all trained parameters in fp32.
"""

from collections.abc import Mapping
from enum import Enum, auto
from typing import NamedTuple

from fedgpt2.model.lora import memory as lora
from fedgpt2.training.algorithms.interface import Algorithm
from fedgpt2.training.codec import decoded_bytes
from fedgpt2.types import ModelShape, Schema

_LOGITS = 9_950  # bytes per token of the vocabulary
_HEAD_COPIES = 2  # temporary values of a gradient, in multiples of the output head
_BUFFER_SHARE = 0.75  # of the memory that a pass over one sequence leaves; the rest is for larger passes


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

    They are all in one memory here; `card_buffers` divides them between a card and its host.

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


class MinerLayout(Enum):
    """What a streaming miner keeps on its card. The later the layout, the more it copies; its weights are the same."""

    ROOMY = auto()  # everything
    MIDDLE = auto()  # all that a step reads; origin and residual visit the card once a round
    # What training alone needs. The broadcast weights visit the card too, and a miner that shows the states of its
    # steps copies three bodies in each of them.
    LEAN = auto()


def card_buffers(
    shape: ModelShape, algorithm: Algorithm, layout: MinerLayout = MinerLayout.LEAN, *, shows_states: bool = False
) -> Buffers:
    """Return the buffers of a miner whose GPU has memory of its own, on both sides; see `miner_buffers`.

    `shows_states`: whether its orders ask for the states of its steps. `miner.kept_states` limits those that it keeps.
    """
    body = decoded_bytes(shape.schema())
    on_the_way = {
        "hashed weights": Buffer(body, on_host=True),  # the broadcast ones
        "encoded": Buffer(body + body // 2, on_host=True),  # complete weights, updates and an answer
    }
    if algorithm.offloads and not shape.lora:
        return {**_streaming_buffers(body, layout, shows_states=shows_states), **on_the_way}
    return {**miner_buffers(shape.schema(), algorithm), **on_the_way}


def _streaming_buffers(body: int, layout: MinerLayout, *, shows_states: bool = True) -> Buffers:
    offloads = layout is not MinerLayout.ROOMY
    is_lean = layout is MinerLayout.LEAN
    return {
        "own weights": Buffer(body),
        "gradient": Buffer(body),
        "optimizer": Buffer(2 * body),  # Adam's moments; Muon has one, and the temporary values of its step
        "work log": Buffer(body // 4),  # a sign for each weight
        "broadcast": Buffer(0 if is_lean else body),
        "rounded": Buffer(shows_states * body, on_host=is_lean),  # in the lean layout, the own weights wait here
        "origin": Buffer(body, on_host=offloads),
        "residual": Buffer(body, on_host=offloads),
        "last answer": Buffer(body // 2, on_host=offloads),  # that of a closing round
    }


def miner_layout(shape: ModelShape, free: int) -> MinerLayout:
    """Return the fastest layout that leaves enough of a card's `free` bytes for the activations."""
    if shape.lora:  # adapters are too small to be worth moving
        return MinerLayout.ROOMY
    body = decoded_bytes(shape.schema())
    room = _BUFFER_SHARE * (free - logits_bytes(shape) - gradient_bytes(shape, shape.window))
    return next((each for each in MinerLayout if on_device(_streaming_buffers(body, each)) <= room), MinerLayout.LEAN)


def logits_bytes(shape: ModelShape) -> int:
    """Return the bytes on a GPU for the logits of one chunk of text, and for their softmax."""
    return lora.logits_bytes(shape) if shape.lora else _LOGITS * shape.vocab_size


def gradient_bytes(shape: ModelShape, tokens: int, *, recomputing: bool = False) -> int:
    """Return the temporary bytes on a GPU of a pass over `tokens` that trains all weights, without the logits."""
    head = _HEAD_COPIES * 4 * shape.vocab_size * shape.n_embd
    activations = tokens * shape.spec().activation_bytes
    if recomputing:
        return head + 2 * activations // shape.n_layer
    return head + activations + decoded_bytes(shape.schema()) // 2  # autocast keeps the weights in 16 bits
