"""What orders and runs say of a model of transformers: its configuration and its tensors. No torch.

A description may come from a stranger. Reading it builds nothing, so its sizes can be checked first.
"""

import json
import math
import re
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct

from fedgpt2.errors import UsageError, printable
from fedgpt2.model_spec import ModelSpec, TensorRole, TensorSpec
from fedgpt2.types import MOST_LAYERS, ModelShape

ARCHITECTURE_NAME = "transformers"  # in `ARCHITECTURES`

BLOCK = "*"  # in a name, it stands for the number of a block
TIED_HEAD = "lm_head.weight"  # in `Description.published`, the other name of a tied embedding

_MAX_CHARACTERS = 1 << 15
_MAX_ENTRIES = 128
# entries that name code, kernels or files, that change what a call returns, or that give other entries other names
_NO_MATHEMATICS = re.compile(
    r"^_(?!_float__$)|implementation|^auto_map$|^custom_|^(kernel|fusion|quantization)_config$|name_or_path|^transformers_"
    r"|^architectures$|^(torch_)?dtype$|^output_(attentions|hidden_states|router_logits)$|^return_dict$"
    r"|^(id2label|label2id|num_labels|task_specific_params|attribute_map|sub_configs.*)$"
)

_Name = Annotated[str, Meta(pattern=r"^[\w*]+(\.[\w*]+)+\Z", max_length=200)]
_Count = Annotated[int, Meta(ge=0, le=1 << 40)]


class Entry(Struct, frozen=True, array_like=True):
    """A tensor, or the same one in several blocks. The fields are those of `TensorSpec`."""

    name: _Name
    shape: Annotated[tuple[Annotated[int, Meta(ge=1, le=1 << 26)], ...], Meta(max_length=5)]
    role: TensorRole
    layers: Annotated[tuple[Annotated[int, Meta(ge=0)], ...], Meta(max_length=MOST_LAYERS)] = ()
    output_axis: Annotated[int, Meta(ge=0, le=1)] = 1
    residual: bool = False


class Description(Struct, frozen=True, omit_defaults=True):
    """The content of `ModelShape.options` for the architecture `transformers`."""

    config: dict[str, Any]  # the `harmless` part of the text model's config.json
    model_class: Annotated[str, Meta(pattern=r"^\w{1,80}\Z")]
    version: Annotated[str, Meta(pattern=r"^[\w.]{1,20}\Z")]  # of the transformers that has described it
    tensors: Annotated[tuple[Entry, ...], Meta(max_length=_MAX_ENTRIES)]
    attention_width: _Count  # this and the next two: see `ModelSpec`
    activation_bytes: Annotated[int, Meta(ge=1, le=1 << 40)]
    head_bias: str = ""
    published: dict[_Name, _Name] = {}  # the names in checkpoints, where they differ from those of the modules
    wrapped: bool = False  # whether transformers opens the original with its layers for images or sound
    growing: tuple[str, ...] = ()  # further tensors, and entries of `config`, whose size is that of the vocabulary


def harmless(value: Any) -> Any:  # noqa: ANN401  (JSON)
    """Return a configuration without the entries that could make transformers load code or files, at any depth."""
    if isinstance(value, float) and not math.isfinite(value):  # JSON has no such number; transformers writes it so
        return {"__float__": json.dumps(value)}
    if isinstance(value, dict):
        return {name: harmless(each) for name, each in value.items() if not _NO_MATHEMATICS.search(name)}
    return [*map(harmless, value)] if isinstance(value, list) else value


@lru_cache(maxsize=16)
def description_of(shape: ModelShape) -> Description:
    """Read `shape.options`. Raises UsageError."""
    text = shape.options or "{}"
    if len(text) > _MAX_CHARACTERS:
        raise UsageError(f"the model's options have {len(text):,} characters; at most {_MAX_CHARACTERS:,} are read")
    try:
        read = msgspec.json.decode(text, type=Description)
        return msgspec.structs.replace(read, config=harmless(read.config))
    except (msgspec.DecodeError, RecursionError, UnicodeError) as error:
        raise UsageError(printable(f"the model's options: {error}; name a model with --model.init")) from error


def tensors_of(description: Description, vocab_size: int) -> dict[str, TensorSpec]:
    """Return the tensors by their names, for a vocabulary that may have another size than the described one."""
    tensors = {}
    for entry, layer in _placed(description):
        is_by_token = entry.role in ("embedding", "head") or entry.name in (description.head_bias, *description.growing)
        size = (vocab_size, *entry.shape[1:]) if is_by_token else entry.shape
        tensor = TensorSpec(size, entry.role, layer, output_axis=entry.output_axis, residual=entry.residual)
        tensors[entry.name.replace(BLOCK, str(layer))] = tensor
    return tensors


def spec_of(shape: ModelShape) -> ModelSpec:
    """Return the tensors and costs that `shape.options` states. Raises UsageError if no model can have them."""
    description = description_of(shape)
    tensors = tensors_of(description, shape.vocab_size)
    if fault := _fault(shape, description, tensors):
        raise UsageError(f"the model's options: {fault}")
    names = {TIED_HEAD: TIED_HEAD} | {name: name for name in tensors}
    published = {
        entry.name.replace(BLOCK, str(layer)): description.published[entry.name].replace(BLOCK, str(layer))
        for entry, layer in _placed(description)
        if entry.name in description.published
    }
    if TIED_HEAD in description.published:
        published[TIED_HEAD] = description.published[TIED_HEAD]
    if len({(names | published)[name] for name in tensors}) < len(tensors):
        raise UsageError("the model's options: two tensors have one published name")
    return ModelSpec(
        tensors,
        attention_width=description.attention_width,
        activation_bytes=description.activation_bytes,
        head_bias=description.head_bias or None,
        published=published,
    )


def _placed(description: Description) -> Iterator[tuple[Entry, int | None]]:
    """Yield each entry with each of its blocks, block by block; first those outside the blocks."""
    yield from ((entry, None) for entry in description.tensors if not entry.layers)
    placed = [(entry, layer) for entry in description.tensors for layer in entry.layers]
    yield from sorted(placed, key=lambda pair: pair[1])


def _fault(shape: ModelShape, description: Description, tensors: Mapping[str, TensorSpec]) -> str | None:
    roles = [each.role for each in tensors.values()]
    if roles.count("embedding") != 1 or roles.count("head") > 1:
        return "there must be one embedding, and at most one head"
    if any(each.role != "vector" and len(each.shape) != 2 for each in tensors.values()):
        return "a matrix has two dimensions"
    if any(each.role in ("embedding", "head") and each.shape[1] != shape.n_embd for each in tensors.values()):
        return "the embedding or the head has another width than the model"
    layers = {each.layer for each in tensors.values() if each.role == "matrix"}
    if not 0 < shape.n_layer <= MOST_LAYERS or layers != set(range(shape.n_layer)):
        return "each block must have a matrix, and each matrix a block"
    if description.head_bias and description.head_bias not in tensors:
        return "the bias of the head is none of its tensors"
    return None
