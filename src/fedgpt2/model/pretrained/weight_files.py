"""Read and write a model's weights in safetensors: one file, or shards with an index.

The safetensors library checks the files.
"""

import json
import math
import struct
from collections.abc import Callable, Iterable, Mapping
from itertools import chain
from pathlib import Path
from string import ascii_uppercase
from typing import Any, NamedTuple

import torch
from msgspec import Struct

from fedgpt2.errors import UsageError
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.pretrained.json_files import read_json
from fedgpt2.model.stored_tensors import StoredTensors
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.system.storage.files import replace_durably
from fedgpt2.types import ModelShape

DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16}  # of an export
SINGLE, INDEX = "model.safetensors", "model.safetensors.index.json"
_CODES = {"fp32": "F32", "bf16": "BF16"}
_PICKLES = ("pytorch_model.bin", "pytorch_model.bin.index.json")


class LazyTensor(NamedTuple):
    """A tensor that is read or computed only when it is written, so that no second model is in memory."""

    shape: tuple[int, ...]
    read: Callable[[], torch.Tensor]
    fixed_type: str | None = None  # such as "I64" or "BOOL"; None: it takes the floating type of the file


class _Index(Struct):
    weight_map: dict[str, str]  # tensor -> file


def weight_files(folder: Path, config: Mapping[str, Any]) -> list[str]:
    """Return the names of the files with the weights, chosen as transformers does; they need not exist.

    `config`: the content of config.json. Raises UsageError if the folder names no such file.
    """
    entry = str(config.get("transformers_weights") or _entry(folder))
    index = read_json(folder / entry, _Index) if ".index." in entry else None
    names = sorted(set(index.weight_map.values())) if index else [entry]
    if outside := [name for name in names if Path(name).is_absolute() or ".." in Path(name).parts]:
        raise UsageError(f"{folder}: names the file {outside[0]}, which is outside this folder")
    return names


def _entry(folder: Path) -> str:
    """Return the file that holds or lists the weights; a variant such as model.fp16.safetensors if it is alone."""
    variants = [file.name for glob in ("model.*.safetensors", "model.*.index.*.json") for file in folder.glob(glob)]
    alone = [name for name in variants if "-of-" not in name]
    found = [name for name in (SINGLE, INDEX) if (folder / name).is_file()] or (alone if len(alone) == 1 else [])
    if found:
        return found[0]
    if any((folder / name).is_file() for name in _PICKLES):
        raise only_pickles(str(folder), str(folder))
    raise UsageError(
        f"{folder} holds no weights: it has neither {SINGLE} nor {INDEX}; to train from random ones, use --model.config"
    )


def only_pickles(name: str, converted: str) -> UsageError:
    """Return the error for a model without safetensors, with a way to convert it into the folder `converted`."""
    return UsageError(
        f"{name}: no {SINGLE}; other formats are not read, because such files can run programs. If you trust it, "
        f"convert it: transformers.AutoModelForCausalLM.from_pretrained({name!r}).save_pretrained({converted!r})"
    )


def read_weights(folder: Path, config: Mapping[str, Any], stored: ModelShape, shape: ModelShape) -> FlatState:
    """Read the weights of a model of the shape `stored` as fp32, on the CPU, for a model of the shape `shape`.

    The two differ at most in their vocabulary. Rows of the embedding beyond it are left out; missing rows are the mean
    of the others, so that their tokens start as unlikely ones. Raises UsageError if a file is missing or damaged, or a
    tensor is missing, has another shape or is not finite.
    """
    files = [folder / name for name in weight_files(folder, config)]
    tensors = StoredTensors(files, stored)
    state = FlatState(shape.schema())
    for name, view in state.views.items():
        tensors.read_into(name, view)
    return state


def write_tensors(folder: Path, tensors: Mapping[str, LazyTensor], dtype: str) -> None:
    """Write model.safetensors in one of `DTYPES`. Raises DiskFullError or RunDirectoryError."""
    codes = {name: tensor.fixed_type or _CODES[dtype] for name, tensor in tensors.items()}
    names = sorted(tensors, key=lambda name: (-_item_bytes(codes[name]), name))  # so that each is aligned
    entries = {name: (codes[name], tensors[name].shape) for name in names}
    _write(folder, entries, (tensors[name].read() for name in names), DTYPES[dtype])


def _write(
    folder: Path,
    entries: Mapping[str, tuple[str, tuple[int, ...]]],
    tensors: Iterable[torch.Tensor],
    dtype: torch.dtype,
) -> None:
    """`entries`: type and shape by name, in the order of the values in `tensors`."""
    header: dict[str, object] = {"__metadata__": {"format": "pt"}}  # transformers requires it
    start = 0
    for name, (code, size) in entries.items():
        stop = start + _item_bytes(code) * math.prod(size)
        header[name] = {"dtype": code, "shape": size, "data_offsets": [start, stop]}
        start = stop
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-(PREFIX + len(text)) % 64)

    parts = (part for tensor in tensors for part in torch.split(tensor.detach().flatten(), 1 << 24))
    rounded = (part.to(dtype) if part.is_floating_point() else part for part in parts)
    values = (part.view(torch.uint8).numpy().data for part in rounded)
    replace_durably(folder / SINGLE, chain([struct.pack("<Q", len(text)), text], values))


def _item_bytes(code: str) -> int:
    """Return the size of a value whose type safetensors calls BF16, I64, BOOL or the like."""
    return int(code.lstrip(ascii_uppercase) or 8) // 8
