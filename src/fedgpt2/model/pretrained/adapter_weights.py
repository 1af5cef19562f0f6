"""Convert a run's adapters to and from peft's adapter_model.safetensors, and merge them into their base.

peft stores the rows of trained tokens themselves, whereas a run trains what is added to the base's rows.
"""

import os
import re
from collections.abc import Collection, Iterator
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

import torch
from safetensors.torch import save
from torch import Tensor

from fedgpt2.errors import UsageError
from fedgpt2.model.families.spec import ARCHITECTURE, family_of, is_of_library
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.lora.adapters import NEW_TOKENS, adapters_of, factor_names, target_modules
from fedgpt2.model.lora.frozen_base import quantised, stored_base
from fedgpt2.model.lora.spec import require_libraries
from fedgpt2.model.network import random_weights
from fedgpt2.model.pretrained.adapter_config import ADAPTER_CONFIG, ADAPTER_WEIGHTS, MERGE, AdapterConfig
from fedgpt2.model.pretrained.bases.origin import describe
from fedgpt2.model.pretrained.json_files import to_json
from fedgpt2.model.pretrained.weight_files import LazyTensor
from fedgpt2.model.stored_tensors import HEAD, TEXT_MODEL, open_tensors, published_name
from fedgpt2.system.storage.bases import copies
from fedgpt2.types import ModelShape

PEFT_PREFIX = "base_model.model."  # before the path of a layer in transformers' model
_OWN = "model."  # the path of a text model in its own class
_UNUSED = (
    "vision_model.",
    "embed_vision.",
    "embed_audio.",
    "connector.",
    "vision_tower.",
    "visual.",
    "audio_tower.",
    "multi_modal_projector.",
    ".original_module.",
)
_ROWS = "token_adapter.trainable_tokens_delta"


class TrainedOn(NamedTuple):
    """What our exports note of their base; peft's own have no digest."""

    digest: str
    bits: int


def merged_tensors(shape: ModelShape, weights: FlatState) -> Iterator[Tensor]:
    """Yield the tensors of the base with the adapters added, one at a time, in fp32 and in the order of its schema."""
    return (tensor.read() for tensor in merged(shape, weights).values())


def merged(shape: ModelShape, weights: FlatState) -> dict[str, LazyTensor]:
    """Return the `merged_tensors` by name."""
    adapters = adapters_of(shape)
    stored = stored_base(shape)
    frozen = shape.spec().frozen
    if adapters.bits == 4:
        require_libraries(adapters)

    def read(name: str) -> Tensor:
        spec = frozen[name]
        values = stored.read_into(name, torch.empty(spec.shape))
        if spec.role == "matrix":
            matrix = values.T if spec.output_axis else values  # a view [out, in]
            if adapters.bits == 4:  # the adapters have learnt to correct the quantised matrix, not the stored one
                matrix.copy_(quantised(adapters.base, name, matrix, matrix.device).to(torch.float32))
            a, b = factor_names(name)
            matrix.addmm_(weights.views[b], weights.views[a], alpha=adapters.alpha / adapters.rank)
        elif spec.role in NEW_TOKENS and adapters.tokens:
            values[list(adapters.tokens)] += weights.views[NEW_TOKENS[spec.role]]
        return values

    return {name: LazyTensor(frozen[name].shape, partial(read, name)) for name in sorted(frozen)}


def adapter_files(
    shape: ModelShape,
    weights: FlatState,
    dtype: torch.dtype,
    kept: Path | None = None,
    form: str = "auto",
) -> dict[str, bytes]:
    """Return the two files that peft reads. Raises SetupError if the base is not on this machine.

    `kept`: the folder to name as the base, if it has a copy. `form`: see `_text_paths`.
    """
    adapters = adapters_of(shape)
    paths = _text_paths(shape, form)
    tokens = list(adapters.tokens)
    tensors = {}
    targets = target_modules(shape)
    token_layers = {}
    for path, (name, spec) in product(paths, shape.spec().frozen.items()):
        layer = _layer(shape, name).replace(_OWN, path, 1)
        leaf = layer.rpartition(".")[2]
        if spec.role == "matrix":
            a, b = factor_names(name)
            tensors[f"{layer}.lora_A.weight"] = weights.views[a]
            tensors[f"{layer}.lora_B.weight"] = weights.views[b]
        elif spec.role in NEW_TOKENS and tokens:
            tensors[f"{layer}.{_ROWS}"] = _base_rows(shape, name, tokens) + weights.views[NEW_TOKENS[spec.role]]
            token_layers[leaf] = tokens

    # Only the entries that matter: older versions of peft, and servers with readers of their own, refuse unknown ones.
    base = describe(adapters.base)
    folders = [Path(copy[0].path).parent for copy in copies(adapters.base)]
    folder = next((each for each in folders if kept and each.resolve() == kept.resolve()), folders[0])
    config: dict[str, Any] = {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": base.repository or _without_private_part(folder),
        "revision": base.revision or None,
        "r": adapters.rank,
        "lora_alpha": int(adapters.alpha) if float(adapters.alpha).is_integer() else adapters.alpha,
        "target_modules": targets,
        "fan_in_fan_out": any(each.role == "matrix" and each.output_axis for each in shape.spec().frozen.values()),
        "bias": "none",
    }
    if paths != [_OWN]:  # the layers for images have the same names
        endings = "|".join(each.removeprefix("model.") for each in targets)
        blocks = shape.without_lora().spec().names("matrix")[0].removeprefix(_OWN).partition(".")[0]
        starts = "|".join(map(re.escape, paths))
        config["target_modules"] = rf"({starts})(?={blocks}\.)(.*\.)?({endings})"
    if token_layers:
        config["trainable_token_indices"] = token_layers if len(token_layers) > 1 else tokens
    notes = {"format": "pt", "base_digest": adapters.base, "base_bits": str(adapters.bits)}
    converted = {PEFT_PREFIX + name: values.detach().to(dtype, copy=True) for name, values in tensors.items()}
    return {ADAPTER_WEIGHTS: save(converted, notes), ADAPTER_CONFIG: to_json(config).encode()}


def _without_private_part(folder: Path) -> str:
    """Name a base from the working directory, as peft reads it, if it lies in there or both lie in the user's home.

    Adapters are published, and the whole path would show the names of the user and of the project.
    """
    here = Path.cwd()
    if here != Path(here.anchor) and folder.is_relative_to(here):
        return os.path.join(os.curdir, folder.relative_to(here))
    is_at_home = all(each.is_relative_to(Path.home()) for each in (folder, here))
    return os.path.join(os.curdir, os.path.relpath(folder)) if is_at_home else str(folder)


def _text_paths(shape: ModelShape, form: str) -> list[str]:
    """Return where the text model lies in each class that an adapter serves; peft skips the tensors of the other.

    `form`: "text", "published" for the class that the base names, or "auto" for that and `AutoModelForCausalLM`'s.
    """
    if form == "text" or not is_of_library(shape):
        return [_OWN]
    is_wrapped = family_of(shape).is_wrapped(shape)
    found = next(filter(None, map(TEXT_MODEL.search, stored_base(shape).weight_map)), None)
    if not (found or (is_wrapped and family_of(shape) is ARCHITECTURE)):  # older files do not show their wrapper
        return [_OWN]
    within = _OWN + (found[0] if found else "language_model.")
    return [within] if is_wrapped or form == "published" else [within, _OWN]


def adapter_form(folder: Path) -> str:
    """Return the `form` of `adapter_files` that gives the names in an adapter's file. Raises UsageError."""
    with open_tensors(_file(folder)) as opened:
        is_within = [bool(TEXT_MODEL.search(key)) for key in opened.offset_keys() if ".lora_" in key]
    if all(is_within):
        return "published"
    return "auto" if any(is_within) else "text"


def trained_on(folder: Path) -> TrainedOn:
    """Read the notes in an adapter's file. Raises UsageError if it is missing or damaged."""
    with open_tensors(_file(folder)) as opened:
        notes = opened.metadata() or {}
    return TrainedOn(notes.get("base_digest", ""), 4 if notes.get("base_bits") == "4" else 16)


def read_adapter(folder: Path, config: AdapterConfig, shape: ModelShape) -> FlatState:
    """Return adapters of `shape` that compute what those in `folder` do. Raises UsageError if none can.

    `shape` may have a higher rank and more tokens. What the folder lacks begins as in a new run, without an effect.
    """
    adapters = adapters_of(shape)
    if not is_plain(folder, config, shape):  # it is part of the base
        return random_weights(shape, 0)
    file = _file(folder)
    layers = block_layers(shape)
    with open_tensors(file) as opened:
        keys = {tensor_name(key): key for key in opened.offset_keys()}
        wanted = [name for name in keys if not (changes_base(name, layers) or is_unused(name))]
        unread = {name: opened.get_tensor(keys[name]) for name in wanted}

    def take(name: str, *size: int) -> Tensor:
        values: Tensor | None = unread.pop(name, None)
        if values is None or values.shape != size or not values.is_floating_point():
            found = "missing" if values is None else f"{values.dtype} {tuple(values.shape)}"
            raise UsageError(f"{file}: {name} is {found}, not {size}; check the rank and the base in {ADAPTER_CONFIG}")
        return values.float()

    state = random_weights(shape, 0)
    for name, spec in shape.spec().frozen.items():
        stem = published_name(name).removesuffix(".weight")
        key = keys.get(f"{stem}.lora_A.weight") or keys.get(f"{stem}.{_ROWS}", "")
        # The patterns of the configuration name the layers of the class on which it was trained.
        within = TEXT_MODEL.search(key)
        layer = _layer(shape, name).replace(_OWN, _OWN + (within[0] if within else ""), 1)
        if spec.role == "matrix" and f"{stem}.lora_A.weight" in unread:
            a, b = (state.views[factor] for factor in factor_names(name))
            rank = config.rank_of(layer)
            rescaling = config.scale_of(layer) / (adapters.alpha / adapters.rank)
            a[:rank] = take(f"{stem}.lora_A.weight", rank, a.shape[1])
            b[:, :rank] = take(f"{stem}.lora_B.weight", len(b), rank) * rescaling
        elif spec.role in NEW_TOKENS and f"{stem}.{_ROWS}" in unread and (tokens := config.tokens_of(layer)):
            rows = take(f"{stem}.{_ROWS}", len(tokens), shape.n_embd)
            places = [adapters.tokens.index(token) for token in tokens]
            state.views[NEW_TOKENS[spec.role]][places] = rows - _base_rows(shape, name, tokens)
            tied = unread.get(f"lm_head.{_ROWS}")  # after a resize, peft saves the rows of a tied head too
            if shape.spec().head == name and tied is not None and torch.equal(tied.float(), rows):
                del unread[f"lm_head.{_ROWS}"]
    if unread:
        raise UsageError(f"{file}: {min(unread)[:100]} is no LoRA factor of a layer in the base's blocks; {MERGE}")
    if not state.flat.isfinite().all():
        raise UsageError(f"{file} holds NaN or Inf; name an earlier checkpoint of the adapter")
    return state


def tensor_name(key: str) -> str:
    """Return the name of a tensor in an adapter's file, with its layer named as in the published checkpoints."""
    return published_name(key.removeprefix(PEFT_PREFIX))


def block_layers(shape: ModelShape) -> set[str]:
    """Return the layers that have adapters in a run, named as by `tensor_name`."""
    return {published_name(name).removesuffix(".weight") for name in shape.without_lora().spec().names("matrix")}


def is_plain(folder: Path, config: AdapterConfig, shape: ModelShape) -> bool:
    """Whether the adapter in `folder` is plain LoRA on matrices of `shape`, and not on a convolution or the like.

    Raises UsageError if its file is missing, damaged or empty.
    """
    tensors = shape.without_lora().spec().tensors
    matrices = {HEAD} | {published_name(name) for name, each in tensors.items() if len(each.shape) == 2}
    file = _file(folder)
    with open_tensors(file) as opened:
        keys = opened.offset_keys()
    if not keys:
        raise UsageError(f"{file} has no tensors; save the adapter again")
    factors = [tensor_name(key) for key in keys if ".lora_" in key and not is_unused(key)]
    return config.is_plain and all(f"{name.partition('.lora_')[0]}.weight" in matrices for name in factors)


def changes_base(name: str, layers: Collection[str] = ()) -> bool:
    """Whether `adapter_base` applies the tensor with this `tensor_name` to the base. `layers`: the `block_layers`."""
    is_factor = ".lora_" in name and name.partition(".lora_")[0] in layers
    return not (is_factor or name.endswith(_ROWS) or is_unused(name))


def is_unused(name: str) -> bool:
    """Whether a tensor has no effect on text: it belongs to a layer for images, or to one that peft has replaced."""
    return any(part in name for part in _UNUSED)


def _file(folder: Path) -> Path:
    file = folder / ADAPTER_WEIGHTS
    if not file.is_file():
        raise UsageError(f"{file} is missing, and no other format is read; save the adapter again with today's peft")
    return file


def _layer(shape: ModelShape, tensor: str) -> str:
    """Return the path of a frozen tensor's layer in transformers' model with a head."""
    return ("" if shape.architecture or tensor == HEAD else "transformer.") + tensor.removesuffix(".weight")


def _base_rows(shape: ModelShape, name: str, tokens: list[int]) -> Tensor:
    return stored_base(shape).read_into(name, torch.empty(shape.spec().frozen[name].shape))[tokens]
