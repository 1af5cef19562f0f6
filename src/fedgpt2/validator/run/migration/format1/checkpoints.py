"""Convert the optimizer state of a checkpoint of format 1; its weights and state.json are read as they are.

Format 1 kept each of Adam's moments as one vector over all parameters. Today the state is kept by groups of tensors.
"""

import json
from math import prod
from pathlib import Path

from fedgpt2.compat.places.outcomes import RECENT
from fedgpt2.model.state import FlatState
from fedgpt2.system.storage.checkpoints import load, write_tensors
from fedgpt2.system.storage.files import fsync_folder, write_parts
from fedgpt2.training.optim.server import divide
from fedgpt2.types import ModelShape

__all__ = ["write_converted"]

_MOMENTS = {"exp_avg": "momentum", "exp_avg_sq": "square"}  # sgd had none
_AGGREGATES = [f"aggregate_{age}" for age in range(1, 17)]  # newest first


def write_converted(path: Path, shape: ModelShape, suffix: str) -> None:
    """Write today's optimizer.safetensors and manifest.json into the checkpoint `path`, with `suffix` in their names.

    Raises CheckpointError if the checkpoint is damaged, OSError if a file cannot be written.
    """
    schema = shape.schema()
    vectors = dict.fromkeys([*_MOMENTS, *_AGGREGATES], (sum(map(prod, schema.values())),))
    old = load(path.parent, path.name, schema, {}, vectors).optimizer
    tensors = {name: old[name] for name in _AGGREGATES[:RECENT] if name in old}
    for name in _MOMENTS.keys() & old.keys():
        moment = FlatState(schema, old[name])
        tensors |= {f"{group.name}.{_MOMENTS[name]}": group.read(moment) for group in divide(shape.spec())}
    sums = json.loads((path / "manifest.json").read_bytes())
    sums["optimizer.safetensors"] = write_tensors(path / f"optimizer.safetensors{suffix}", tensors)
    write_parts(path / f"manifest.json{suffix}", [json.dumps(sums, indent=2, sort_keys=True).encode()])
    fsync_folder(path)
