"""adapter_config.json, in which peft states a LoRA adapter's sizes and its base. Neither peft nor torch is needed."""

import math
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, TypeVar

from msgspec import Meta, Struct

from fedgpt2.errors import UsageError
from fedgpt2.model.pretrained.json_files import read_json
from fedgpt2.types import MOST_RANK

T = TypeVar("T")

ADAPTER_CONFIG = "adapter_config.json"
ADAPTER_WEIGHTS = "adapter_model.safetensors"
MERGE = "merge it with merge_and_unload() of peft, save the result, and name that"

_MOST_BYTES = 1 << 20
_Rank = Annotated[int, Meta(ge=1, le=MOST_RANK)]
_Alpha = Annotated[float, Meta(ge=0, le=1e6)]
_Ids = list[Annotated[int, Meta(ge=0)]]
# These change what the same tensors compute, or add tensors. peft merges such an adapter into its base.
_VARIANTS = (
    "use_dora",
    "use_qalora",
    "use_bdlora",
    "kasa_config",
    "layer_replication",
    "lora_bias",
    "target_parameters",
)
# With these, the effect depends on the input, or peft would import a module or read files that the adapter names.
_REFUSED = (
    "alora_invocation_tokens",
    "arrow_config",
    "astra_config",
    "corda_config",
    "lora_ga_config",
    "megatron_config",
    "adapters",  # of X-LoRA
)
_PLAIN_STARTS = (None, True, False, "gaussian", "eva", "orthogonal")  # the others, such as PiSSA, change the base


class AdapterConfig(Struct, frozen=True):
    """The entries that decide what a plain LoRA adapter computes, with peft's defaults."""

    base_model_name_or_path: str | None = None
    revision: str | None = None  # of the base
    r: _Rank = 8
    lora_alpha: _Alpha = 8.0
    use_rslora: bool = False
    rank_pattern: dict[str, _Rank] | None = None
    alpha_pattern: dict[str, _Alpha] | None = None
    trainable_token_indices: _Ids | dict[str, _Ids] | None = None
    is_plain: bool = True  # if not, the adapter becomes part of its base, and the sizes are the smallest ones

    @property
    def largest_rank(self) -> int:
        """The rank that holds all of its layers."""
        return max([self.r, *(self.rank_pattern or {}).values()])

    @property
    def tokens(self) -> set[int]:
        """The ids of the tokens whose rows it replaces in any layer."""
        stated = self.trainable_token_indices or []
        return set().union(*stated.values()) if isinstance(stated, dict) else set(stated)

    def tokens_of(self, layer: str) -> list[int]:
        """Return the ids of the rows that it has for an embedding or a head, in their order."""
        stated = self.trainable_token_indices or []
        return _matching(stated, layer, []) if isinstance(stated, dict) else stated

    def rank_of(self, layer: str) -> int:
        """Return the rank of a layer, which is named by its path in transformers' model."""
        return _matching(self.rank_pattern or {}, layer, self.r)

    def scale_of(self, layer: str) -> float:
        """Return the factor of a layer's B A."""
        alpha = _matching(self.alpha_pattern or {}, layer, self.lora_alpha)
        rank = self.rank_of(layer)
        return alpha / (math.sqrt(rank) if self.use_rslora else rank)


class _Base(Struct):
    """The entries that adapters of every kind have."""

    peft_type: str
    base_model_name_or_path: str | None = None
    revision: str | None = None


def _matching(patterns: Mapping[str, T], layer: str, default: T) -> T:
    """Return the value of the first pattern that matches the end of `layer`, as peft does."""
    try:
        return next((value for key, value in patterns.items() if re.match(rf"(.*\.)?({key})$", layer)), default)
    except re.error as error:
        raise UsageError(f"{ADAPTER_CONFIG} has an invalid pattern: {error}") from error


def is_adapter(folder: Path) -> bool:
    """Whether a folder holds an adapter, and no whole model. Some trainers save the base's config.json beside it."""
    if not (folder / ADAPTER_CONFIG).is_file():
        return False
    if not (folder / "config.json").is_file():
        return True
    return any(folder.glob("adapter_model.*")) and not any(folder.glob("model*.safetensors*"))


def read_adapter_config(folder: Path) -> AdapterConfig:
    """Read the file. Raises UsageError unless it describes an adapter that can be merged into a named base."""
    file = folder / ADAPTER_CONFIG
    stated = read_json(file, dict[str, Any], _MOST_BYTES) or {}
    if not stated.get("peft_type"):
        raise UsageError(f"{folder} holds an adapter without a peft_type; correct {ADAPTER_CONFIG}, or {MERGE}")
    if name := next((name for name in _REFUSED if stated.get(name)), None):
        raise UsageError(f"{file}: an adapter with {name} is not read; if peft can, {MERGE}")
    base = read_json(file, _Base, _MOST_BYTES)
    if base is None or not base.base_model_name_or_path:
        raise UsageError(f"{file} names no base: set base_model_name_or_path to its folder, or to OWNER/NAME")
    is_variant = any(stated.get(name) for name in _VARIANTS) or stated.get("init_lora_weights") not in _PLAIN_STARTS
    config = read_json(file, AdapterConfig, _MOST_BYTES) if base.peft_type == "LORA" and not is_variant else None
    return config or AdapterConfig(base.base_model_name_or_path, base.revision, r=1, is_plain=False)
