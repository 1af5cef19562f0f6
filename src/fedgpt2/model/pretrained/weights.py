"""A model's weights in safetensors: one file, or shards with an index. The safetensors library checks them."""

import json
import struct
from collections.abc import Iterable, Mapping
from itertools import chain
from pathlib import Path
from typing import Any

import torch
from msgspec import Struct

from fedgpt2.errors import UsageError
from fedgpt2.model.pretrained.json_files import read_json
from fedgpt2.model.state import FlatState
from fedgpt2.model.stored import StoredTensors
from fedgpt2.protocol.tensors import PREFIX, write_header
from fedgpt2.system.storage.files import replace_durably
from fedgpt2.types import ModelShape, Schema

__all__ = ["DTYPES", "INDEX", "SINGLE", "only_pickles", "read_weights", "weight_files", "write_weights"]

DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16}  # of an export
SINGLE, INDEX = "model.safetensors", "model.safetensors.index.json"
_PICKLES = ("pytorch_model.bin", "pytorch_model.bin.index.json")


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


def write_weights(
    folder: Path,
    schema: Schema,
    tensors: Iterable[torch.Tensor],
    dtype: str,
    published: Mapping[str, str] | None = None,
) -> None:
    """Write model.safetensors in one of `DTYPES`. Raises DiskFullError or RunDirectoryError.

    `tensors`: the values of `schema` in its order. A tied output head is left out, as in the published checkpoints.
    `published`: the names in the file, where they differ.
    """
    header = _file_header(schema, "BF16" if DTYPES[dtype] == torch.bfloat16 else "F32", published or {})
    # rounded one by one, so that no second model is in memory
    parts = (part for tensor in tensors for part in torch.split(tensor.detach().flatten(), 1 << 24))
    values = (part.to(DTYPES[dtype]).view(torch.uint8).numpy().data for part in parts)
    replace_durably(folder / SINGLE, chain([header], values))


def _file_header(schema: Schema, dtype: str, published: Mapping[str, str]) -> bytes:
    """Return the bytes before the values in model.safetensors, with the `format` that transformers requires."""
    canonical = json.loads(write_header(schema, dtype)[PREFIX:])
    entries = {published.get(name, name): entry for name, entry in canonical.items()}
    text = json.dumps({"__metadata__": {"format": "pt"}, **entries}, separators=(",", ":")).encode()
    text += b" " * (-(PREFIX + len(text)) % 64)
    return struct.pack("<Q", len(text)) + text
