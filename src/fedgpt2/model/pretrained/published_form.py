"""Give an export the form of the model from which its run began: its configuration, names and untrained parts.

Only the text model is trained. Other programs expect it within the published one, beside layers for images or drafts.
"""

import logging
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from itertools import chain, product
from pathlib import Path
from typing import Any, NamedTuple

import torch
from blake3 import blake3
from msgspec import structs
from torch import Tensor

from fedgpt2.config import Model
from fedgpt2.errors import UsageError
from fedgpt2.model.families.optional_libraries import import_library, require_library
from fedgpt2.model.families.spec import family_of, is_of_library
from fedgpt2.model.lora.frozen_base import stored_base
from fedgpt2.model.pretrained.adapter_base import base_of
from fedgpt2.model.pretrained.adapter_config import is_adapter
from fedgpt2.model.pretrained.download import find_model, local_model
from fedgpt2.model.pretrained.extras import Extras, read_extras
from fedgpt2.model.pretrained.initial_model import initial_extras
from fedgpt2.model.pretrained.weight_files import LazyTensor, weight_files
from fedgpt2.model.stored_tensors import StoredTensors, open_tensors
from fedgpt2.system.storage.bases import folder_digest
from fedgpt2.types import ModelShape

_LOGGER = logging.getLogger(__name__)

_DROPPED = ("auto_map", "transformers_weights", "_name_or_path")  # they name files that an export lacks


@dataclass(frozen=True)
class Original:
    """The model from which a run began."""

    config: Mapping[str, Any]  # its config.json
    stored: StoredTensors | None  # None: it is a text model whose files are gone

    def config_for(self, shape: ModelShape, dtype: str) -> dict[str, Any]:
        """Return config.json for weights of `shape`, whose vocabulary may have grown. `dtype`: such as "float32"."""
        config = deepcopy({name: value for name, value in self.config.items() if name not in _DROPPED})
        text = config.get("text_config") or config
        if "vocab_size" in config and config["vocab_size"] == text.get("vocab_size"):
            config["vocab_size"] = shape.vocab_size
        text |= family_of(shape).vocabulary(shape)
        text |= _former_names(text)
        for part in (config, *config.values()):
            if isinstance(part, dict):
                part.update({name: dtype for name in ("dtype", "torch_dtype") if part.get(name)})
        return config | {"dtype": dtype}


class _Copy(NamedTuple):
    """A model with the sizes of the original."""

    extras: Extras
    stored: StoredTensors
    folder: Path  # the one that was named, which may hold an adapter


def _former_names(text: Mapping[str, Any]) -> dict[str, Any]:
    """Return the sizes of Gemma 4's global layers as they were published. Ollama does not read them by layer."""
    layers = text.get("per_layer_config")
    if not (layers and str(text.get("model_type")).startswith("gemma4")):
        return {}
    sizes = next(iter(layers.values()))
    names = {"head_dim": "global_head_dim", "num_key_value_heads": "num_global_key_value_heads"}
    return {former: sizes[name] for name, former in names.items() if name in sizes}


def is_wrapper(shape: ModelShape, config: Mapping[str, Any]) -> bool:
    """Whether the model with this config.json has the text model `shape` as one of its parts."""
    has_parts = any(name.endswith("_config") and isinstance(value, dict) for name, value in config.items())
    return has_parts and is_of_library(shape) and config.get("model_type") != _text_config(shape)["model_type"]


def _text_config(shape: ModelShape) -> dict[str, Any]:
    return family_of(shape).config(shape.without_lora())


def auto_class(config: Mapping[str, Any]) -> str | None:
    """Return the class as which `AutoModelForCausalLM` opens a config.json, if any. Raises SetupError."""
    require_library(config["model_type"])
    import_library()
    from fedgpt2.model.families.building import causal_class

    return causal_class(config["model_type"])


def with_original_files(shape: ModelShape, extras: Extras, names: Sequence[str], *, digest: str = "") -> Extras:
    """Add the configuration and the processor, if `extras` lacks them, as a follower's do. Blocking.

    `names`: folders or repositories that may have the original. `digest`: the `folder_digest` that it had, if known.
    """
    if extras.config or not is_of_library(shape):
        return extras
    for name in names:
        for found, _, folder in _copies(shape, [name], may_fetch=False):
            if digest and folder_digest(folder) != digest:
                continue
            current = found
            if is_wrapper(shape, found.config):  # a copy in the hub's cache may lack the processor's files
                current = initial_extras(Model(init=name))
            return structs.replace(
                extras,
                config=found.config,
                processor_files=current.processor_files,
                processor_settings=found.processor_settings,
            )
    return extras


def find_original(
    shape: ModelShape, extras: Extras, form: str, names: Sequence[str], *, digest: str = "", exports: Sequence[str] = ()
) -> Original | None:
    """Return the model whose form an export takes; None for the text model as it was trained. Blocking.

    `form`: one of `FORMS`. `names`: folders or repositories that may have its weights; adapters know their base.
    `digest`: as for `with_original_files`. `exports`: whole exports of the run, which have its untrained parts too.
    Raises UsageError if `form` demands what cannot be had.
    """
    config = extras.config
    if form == "text" or not is_of_library(shape):
        return None
    text = _text_config(shape)
    wraps = is_wrapper(shape, config)
    if form == "auto" and wraps and auto_class(text) and not auto_class(config):
        return None
    if config and not wraps and not _is_language_model(config):
        return None
    unchanged = (each for each in _copies(shape, names, may_fetch=wraps) if _is_unchanged(shape, each, extras, digest))
    copies = (each.stored for each in chain(unchanged, _copies(shape, exports, may_fetch=False)))
    stored = stored_base(shape) if shape.lora else next(copies, None)
    if config and (stored or not wraps):
        return Original(config, stored)

    cause = "the model from which the run began is not on this machine, or has changed"
    advice = "give `fedgpt2 export --form published` a copy of it with --base.allow FOLDER"
    if form == "published":
        raise UsageError(f"--form published: {cause}; {advice}")
    if names and (wraps or text["model_type"].endswith("_text")):
        _LOGGER.warning("%s, so only the text model is exported; for its other parts, %s", cause, advice)
    return None


def _is_unchanged(shape: ModelShape, copy: _Copy, extras: Extras, digest: str) -> bool:
    """Whether a copy has the configuration and the untrained parts with which the run of these `extras` began."""
    if copy.extras.config != extras.config:
        return False
    if extras.untrained:
        return _untrained_digest(shape, copy.stored) == extras.untrained
    return not digest or folder_digest(copy.folder) == digest


def untrained_digest(model: Model) -> str:
    """Return `Extras.untrained` for `model.init`, if that is on this machine. Blocking.

    It stays the same if a model is saved in other files, or if it is the export of a run that goes on.
    """
    shape = model.shape
    if shape.lora or not (model.init and is_of_library(shape)):  # adapters know their base by a digest of its own
        return ""
    copy = next(_copies(shape, [os.path.expanduser(model.init)], may_fetch=False), None)
    return _untrained_digest(shape, copy.stored) if copy else ""


def _untrained_digest(shape: ModelShape, stored: StoredTensors) -> str:
    digest = blake3()
    for key, content in sorted(_contents(shape, stored).items()):
        if isinstance(content, LazyTensor):
            digest.update(f"{key} {content.shape}".encode())
            digest.update(content.read().float().numpy().tobytes())
    return digest.hexdigest()


def _is_language_model(config: Mapping[str, Any]) -> bool:
    """Whether a model was saved with the head that a run trains, and not without one or with a classifier's."""
    return any(ending in str(config.get("architectures")) for ending in ("CausalLM", "LMHead"))


def _copies(shape: ModelShape, names: Sequence[str], *, may_fetch: bool) -> Iterator[_Copy]:
    """Yield each named model that has the sizes of `shape`; first those on this machine."""
    finders: list[Callable[[str], Path | None]] = [local_model, find_model] if may_fetch else [local_model]
    for find, name in product(finders, names):
        with suppress(UsageError):  # the caller says what is lost if none is left
            if named := find(name):
                folder = base_of(named, with_weights=True) if is_adapter(named) else named
                extras = read_extras(folder)
                files = [folder / file for file in weight_files(folder, extras.config)]
                yield _Copy(extras, StoredTensors(files, shape.without_lora(), any_vocabulary=True), named)


def as_published(shape: ModelShape, stored: StoredTensors, trained: Mapping[str, LazyTensor]) -> dict[str, LazyTensor]:
    """Return all tensors of the original under their stored names, with the `trained` values where there are any."""
    return {key: trained[each] if isinstance(each, str) else each for key, each in _contents(shape, stored).items()}


def _contents(shape: ModelShape, stored: StoredTensors) -> dict[str, str | LazyTensor]:
    """Return for each stored name the name of the trained tensor that it holds, or else its untrained tensor."""
    spec = shape.spec()
    own = {stored.stored_name(name): name for name in spec.tensors}
    shared = [name for name in (*spec.names("embedding", "head"), spec.head_bias) if name]
    tensors: dict[str, str | LazyTensor] = {}
    for file in stored.files:
        with open_tensors(file) as opened:
            for key in opened.offset_keys():
                values = opened.get_tensor(key)
                # Some files repeat a tied tensor, and no copy may keep the old values.
                name = own.get(key) or next((each for each in shared if _is_copy(values, stored.mapped(each))), None)
                fixed_type = None if values.is_floating_point() else opened.get_slice(key).get_dtype()
                untrained = LazyTensor(tuple(values.shape), partial(_read, file, key), fixed_type)
                tensors[key.removeprefix("module.").removeprefix("_orig_mod.")] = name or untrained
    return tensors


def _is_copy(one: Tensor, other: Tensor) -> bool:
    return one.shape == other.shape and torch.equal(one.to(other.dtype), other)


def _read(file: Path, key: str) -> Tensor:
    with open_tensors(file) as opened:
        values: Tensor = opened.get_tensor(key)
    return values
