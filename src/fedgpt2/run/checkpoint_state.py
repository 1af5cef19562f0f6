"""What a validator's checkpoint holds beside its tensors: the file state.json."""

from collections.abc import Mapping

import msgspec
from msgspec import UNSET, Struct, UnsetType

from fedgpt2.errors import CheckpointError
from fedgpt2.protocol.messages import BlobRef
from fedgpt2.types import Digest


class Best(Struct, frozen=True, kw_only=True):
    """The weights with the lowest held-out loss so far (`validator.step.best_weights`)."""

    round: int  # after which the run had them
    tokens: int  # trained by then
    loss: float
    windows: Digest  # of the held-out tokens on which it was measured
    averaged: bool = False  # whether they are the average over the last steps
    later: int = 0  # evaluations since then
    later_tokens: int = 0  # trained by the last of these
    parts: tuple[float, ...] = ()  # the terms of `loss`, see `model.loss.part_losses`
    is_tie: bool = False  # whether the last evaluation was worse by no more than the noise; its weights then count
    last_averaged: bool = False  # `averaged` of that evaluation
    trained_loss: float | None = None  # if these are the initial weights: the lowest loss of the later ones


class CheckpointState(Struct, frozen=True, kw_only=True):
    """The contents of state.json."""

    run_id: str
    round: int  # the last one before the checkpoint
    attempt: int = 0
    model: Digest  # of the weights that miners have
    updates: tuple[BlobRef, ...] = ()  # the blobs from which miners get these weights, saved beside the checkpoints
    optimizer_steps: int
    outer_steps: int = 0  # those of them that streaming rounds took
    # bf16 or fp32, which a restart keeps; None if not chosen yet
    precision: str | None = None  # of the ranking's gradients
    optimizer_precision: str | None = None
    best: Best | UnsetType = UNSET  # describes best.safetensors, if there is one


def read_state(values: Mapping[str, object]) -> CheckpointState:
    """Return the state in the JSON `values`. Raises CheckpointError if one is missing or has a wrong type."""
    try:
        return msgspec.convert(values, CheckpointState)
    except msgspec.ValidationError as error:
        raise CheckpointError(f"the checkpoint's state.json is damaged: {error}") from error
