"""What a validator's checkpoint holds beside its tensors: the file state.json."""

from collections.abc import Mapping

import msgspec
from msgspec import UNSET, Struct, UnsetType

from fedgpt2.errors import CheckpointError
from fedgpt2.protocol.messages import BlobRef
from fedgpt2.types import Digest

__all__ = ["CheckpointState", "read_state"]


class CheckpointState(Struct, frozen=True, kw_only=True):
    """The contents of state.json. Checkpoints of earlier versions may lack the fields that have a default."""

    run_id: str
    round: int  # the last one before the checkpoint
    attempt: int = 0
    model: Digest  # of the weights that miners have
    updates: tuple[BlobRef, ...] = ()  # the blobs from which miners get these weights, saved beside the checkpoints
    optimizer_steps: int
    aggregates: int  # number of recent aggregates among the optimizer's tensors
    # bf16 or fp32, which a restart keeps; None if not chosen yet
    precision: str | None = None  # of the ranking's gradients
    optimizer_precision: str | UnsetType | None = UNSET


def read_state(values: Mapping[str, object]) -> CheckpointState:
    """Return the state in the JSON `values`. Raises CheckpointError if one is missing or has a wrong type."""
    try:
        return msgspec.convert(values, CheckpointState)
    except msgspec.ValidationError as error:
        raise CheckpointError(f"the checkpoint's state.json is damaged: {error}") from error
