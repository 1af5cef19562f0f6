"""Convert a checkpoint of an earlier release. Its weights, and their averages, stay as they are."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from torch import Tensor

from fedgpt2.config import Optimizer
from fedgpt2.model.flat_state import FlatState
from fedgpt2.run.checkpoints import load_optimizer, write_replacements
from fedgpt2.run.migration.settings import SPARSE_CODECS, ConvertedInfo
from fedgpt2.training.optim.flat_optimizer import FlatOptimizer, divide
from fedgpt2.types import ModelShape

_FIRST_MOMENTS = {"exp_avg": "momentum", "exp_avg_sq": "square"}  # format 1 had one vector for each of Adam's moments
_OF_RATINGS = "aggregate_"  # how the names of the vectors begin with which the rule `contribution` compared gradients


def write_converted(path: Path, info: ConvertedInfo, suffix: str) -> None:
    """Write each file of the checkpoint `path` that must change beside the old one, with `suffix` after its name.

    Raises CheckpointError if the checkpoint is damaged, and OSError if a file cannot be written.
    """
    stored_tensors, stored_state = load_optimizer(path)
    state: dict[str, Any] = dict(stored_state)
    shape = info.going_on.model
    if info.needs_optimizer:
        settings = Optimizer(name=info.going_on.identity.optimizer)
        tensors = dict(FlatOptimizer(settings, FlatState(shape.schema()), shape.spec()).tensors())
        state["outer_steps"] = state["optimizer_steps"]  # Adam's bias correction counts only the other steps
    else:
        tensors = _by_groups(stored_tensors, shape)
    if any(blob["codec"].startswith(SPARSE_CODECS) for blob in state.get("updates", ())):
        state["updates"] = []  # the miners download the complete weights once

    has_other_tensors = tensors.keys() != stored_tensors.keys()
    if has_other_tensors or state != stored_state:
        write_replacements(path, suffix, state, tensors if has_other_tensors else None)


def _by_groups(stored: Mapping[str, Tensor], shape: ModelShape) -> dict[str, Tensor]:
    """Return the optimizer's state by today's groups of tensors, without the vectors of the ratings."""
    tensors: dict[str, Tensor] = {}
    for name, values in stored.items():
        if name in _FIRST_MOMENTS:
            moment = FlatState(shape.schema(), values)
            tensors |= {f"{group.name}.{_FIRST_MOMENTS[name]}": group.read(moment) for group in divide(shape.spec())}
        elif not name.startswith(_OF_RATINGS):
            tensors[name] = values
    return tensors
