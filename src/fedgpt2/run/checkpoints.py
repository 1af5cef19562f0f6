"""Save, load and delete checkpoints: folders with the weights, optimizer state and progress of a run after a round.

    round-000123/  model.safetensors  optimizer.safetensors  state.json  manifest.json

Each further set of weights, such as their running average, has a safetensors file of its own. If a run keeps a history
of its miners, history.safetensors has one vector for each of them and each fragment of the weights.

The files are written to a temporary folder, which is then renamed, so a checkpoint is either complete or missing.
manifest.json has the length and BLAKE3 of each other file; `load` checks both.
"""

import json
import re
import shutil
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from math import prod
from pathlib import Path

import numpy as np
import torch
from blake3 import blake3
from numpy.typing import NDArray
from safetensors.torch import load_file
from torch import Tensor

from fedgpt2.errors import CheckpointError, OtherOptimizerError, ProtocolError, RunDirectoryError
from fedgpt2.protocol.digests import blob_digest
from fedgpt2.protocol.tensors import header_length, names, read_header, write_header
from fedgpt2.system.mps_lock import one_at_a_time
from fedgpt2.system.storage.files import disk_errors, fsync_folder, write_parts
from fedgpt2.system.storage.pinned import host_buffer
from fedgpt2.types import Schema

_HEADER_LIMIT = 1 << 24  # the history has up to eleven vectors for each miner
_PART = 1 << 23  # values copied from a device at a time, so that the host never holds the whole state
_OPTIMIZER, _HISTORY = "optimizer.safetensors", "history.safetensors"
_FOLDER = re.compile(r"round-([0-9]{6}|[1-9][0-9]{6,})|\.round-([0-9]{6}|[1-9][0-9]{6,})\.(?:tmp|old)")


@dataclass(frozen=True)
class Checkpoint:
    """Contents of a checkpoint: fp32 tensors by name, and JSON values."""

    model: Mapping[str, Tensor]
    optimizer: Mapping[str, Tensor]
    state: Mapping[str, object]
    further: Mapping[str, Mapping[str, Tensor]] = field(
        default_factory=dict
    )  # file name without .safetensors -> weights, named as in `model`
    history: Mapping[str, Tensor] = field(default_factory=dict)  # miner -> vector; all vectors have the same length


def checkpoint_name(number: int) -> str:
    """Name of the folder for the checkpoint after round `number`."""
    return f"round-{number:06d}"


def newest(folder: Path) -> int:
    """Return the last round for which `folder` has a checkpoint; 0 if it has none."""
    found = (_FOLDER.fullmatch(path.name) for path in folder.iterdir())
    return max((int(match[1]) for match in found if match and match[1]), default=0)


def save(folder: Path, number: int, checkpoint: Checkpoint) -> str:
    """Write a checkpoint into `folder`; return its name. Older checkpoints stay as they are.

    Raises DiskFullError or RunDirectoryError.
    """
    name = checkpoint_name(number)
    temporary = folder / f".{name}.tmp"
    replaced = folder / f".{name}.old"
    with disk_errors(folder / name):
        try:
            _write(temporary, checkpoint)
            if (folder / name).exists():  # the ledger may name it, and deleting gigabytes takes a while
                shutil.rmtree(replaced, ignore_errors=True)
                (folder / name).rename(replaced)
            temporary.rename(folder / name)
            fsync_folder(folder)
            shutil.rmtree(replaced, ignore_errors=True)
        finally:
            shutil.rmtree(temporary, ignore_errors=True)
    return name


def _write(folder: Path, checkpoint: Checkpoint) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    parts: dict[str, Iterable[bytes | memoryview]] = {
        "model.safetensors": _tensor_parts(checkpoint.model),
        _OPTIMIZER: _tensor_parts(checkpoint.optimizer),
        "state.json": [_json(checkpoint.state)],
        **{f"{name}.safetensors": _tensor_parts(weights) for name, weights in checkpoint.further.items()},
        **({_HISTORY: _tensor_parts(checkpoint.history)} if checkpoint.history else {}),
    }
    sums = {name: _write_file(folder / name, content) for name, content in parts.items()}
    write_parts(folder / "manifest.json", [_json(sums)])
    fsync_folder(folder)


def write_replacements(
    path: Path, suffix: str, state: Mapping[str, object], optimizer: Mapping[str, Tensor] | None
) -> None:
    """Write another state.json, and optimizer state unless it is None, beside those of the checkpoint at `path`.

    Each new file, also the manifest, has `suffix` after its name; the caller renames them. Raises OSError.
    """
    parts: dict[str, Iterable[bytes | memoryview]] = {"state.json": [_json(state)]}
    if optimizer is not None:
        parts[_OPTIMIZER] = _tensor_parts(optimizer)
    sums = _read_json(path / "manifest.json")
    sums |= {name: _write_file(path / f"{name}{suffix}", content) for name, content in parts.items()}
    write_parts(path / f"manifest.json{suffix}", [_json(sums)])
    fsync_folder(path)


def _json(values: Mapping[str, object]) -> bytes:
    return json.dumps(values, indent=2, sort_keys=True).encode()


def _write_file(path: Path, parts: Iterable[bytes | memoryview]) -> dict[str, object]:
    """Write a file; returns its entry in the manifest."""
    hasher = blake3(max_threads=2)

    def hashed() -> Iterator[bytes | memoryview]:
        for part in parts:
            hasher.update(part)
            yield part

    write_parts(path, hashed())
    return {"blake3": hasher.hexdigest(), "bytes": path.stat().st_size}


def _tensor_parts(tensors: Mapping[str, Tensor]) -> Iterator[bytes | memoryview]:
    """Yield the bytes of a safetensors file; each part is valid only until the next."""
    yield write_header({name: tuple(tensor.shape) for name, tensor in tensors.items()}, "F32")
    staging = None
    for name in sorted(tensors):
        with one_at_a_time():
            values = tensors[name].detach().float().contiguous().view(-1)
        for part in torch.split(values, _PART):
            if part.device.type == "cpu":
                yield part.view(torch.uint8).numpy().data
                continue
            staging = host_buffer(4 * _PART, part.device) if staging is None else staging
            with one_at_a_time():
                staging.view(torch.float32)[: len(part)].copy_(part)
            yield staging[: part.nbytes].numpy().data


def _sum(parts: list[bytes | memoryview]) -> dict[str, object]:
    return {"blake3": blob_digest(*parts, threads=2), "bytes": sum(memoryview(part).nbytes for part in parts)}


def load(folder: Path, name: str, model: Schema, optimizer: Schema | None) -> Checkpoint:
    """Read a checkpoint, without the optimizer state if `optimizer` is None.

    `model`, `optimizer`: names and shapes of the tensors that each file must have.
    Raises CheckpointError if a file is missing, damaged or of another model; RunDirectoryError if it cannot be read.
    """
    path = folder / name
    sums = _read_json(path / "manifest.json")
    state = _read_json(path / "state.json", sums)
    weights = _read_tensors(path / "model.safetensors", sums, model)
    moments = {} if optimizer is None else _read_tensors(path / _OPTIMIZER, sums, optimizer)
    history = _read_tensors(path / _HISTORY, sums) if _HISTORY in sums else {}
    others = {name.removesuffix(".safetensors") for name in sums if name.endswith(".safetensors") and name != _HISTORY}
    further = {
        name: _read_tensors(path / f"{name}.safetensors", sums, model) for name in others - {"model", "optimizer"}
    }
    return Checkpoint(weights, moments, state, further, history)


def load_optimizer(path: Path) -> tuple[dict[str, Tensor], dict[str, object]]:
    """Return the optimizer's tensors, whichever they are, and state.json of the checkpoint at `path`.

    Raises as `load` does.
    """
    sums = _read_json(path / "manifest.json")
    _read(path / _OPTIMIZER, sums)
    return load_file(path / _OPTIMIZER), _read_json(path / "state.json", sums)


def check_complete(path: Path) -> None:
    """Raise FileNotFoundError if a file of the checkpoint at `path` is missing."""
    for name in json.loads((path / "manifest.json").read_bytes()):
        (path / name).stat()


def _read(path: Path, sums: Mapping[str, object] | None) -> NDArray[np.uint8]:
    """Map a file into memory, copy-on-write. Check its length and digest against `sums` (the manifest) if given."""
    try:
        data = np.memmap(path, np.uint8, "c")
    except FileNotFoundError as error:
        raise CheckpointError(f"{path} is missing; the checkpoint is incomplete") from error
    except OSError as error:
        raise RunDirectoryError(f"{path} cannot be read: {error.strerror or error}") from error
    except ValueError as error:
        raise CheckpointError(f"{path} is damaged: empty") from error
    if sums is not None and sums.get(path.name) != _sum([data.data]):
        raise CheckpointError(f"{path} is damaged: its checksum is not the manifest's")
    return data


def _read_json(path: Path, sums: Mapping[str, object] | None = None) -> dict[str, object]:
    data = _read(path, sums)
    try:
        value = json.loads(data.tobytes())
    except ValueError as error:
        raise CheckpointError(f"{path} is damaged: not JSON") from error
    if not isinstance(value, dict):
        raise CheckpointError(f"{path} is damaged: not an object")
    return value


def _read_tensors(path: Path, sums: Mapping[str, object], schema: Schema | None = None) -> dict[str, Tensor]:
    """Return the tensors as views of the mapped file, which take no memory until they are changed.

    Without `schema`, the file must have vectors of equal length, with any names.
    """
    data = _read(path, sums)
    try:
        start = 8 + header_length(data[:8].tobytes(), _HEADER_LIMIT)
        header = data[8:start].tobytes()
        found = names(header)
        if schema is None:
            schema = dict.fromkeys(found, ((len(data) - start) // 4 // len(found),))
        layout = read_header(header, schema, "F32")
    except ProtocolError as error:
        if path.name == _OPTIMIZER:
            raise OtherOptimizerError(f"{path} is of another optimizer: {error.detail}") from error
        raise CheckpointError(f"{path} is of another model: {error.detail}") from error
    values = torch.from_numpy(data[start:]).view(torch.float32)
    return {
        name: values[first // 4 : first // 4 + prod(schema[name])].view(schema[name])
        for name, (first, _) in layout.spans.items()
    }


def prune(folder: Path, keep: list[str]) -> None:
    """Remove temporary folders left by a crash, and all checkpoints except those in `keep`."""
    for path in folder.iterdir():
        if path.is_dir() and path.name not in keep and _FOLDER.fullmatch(path.name):
            shutil.rmtree(path, ignore_errors=True)
