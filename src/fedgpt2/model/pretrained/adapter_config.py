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

__all__ = ["ADAPTER_CONFIG", "ADAPTER_WEIGHTS", "MERGE", "AdapterConfig", "is_adapter", "read_adapter_config"]

T = TypeVar("T")

ADAPTER_CONFIG = "adapter_config.json"
ADAPTER_WEIGHTS = "adapter_model.safetensors"
MERGE = "merge it with merge_and_unload() of peft, save the result, and name that"

_MOST_BYTES = 1 << 20
_Rank = Annotated[int, Meta(ge=1, le=MOST_RANK)]
_Alpha = Annotated[float, Meta(ge=0, le=1e6)]
_Ids = list[Annotated[int, Meta(ge=0)]]
# These change what the same tensors compute. Other variants show in tensors of their own, which the reader refuses.
_VARIANTS = (
    "use_dora",
    "use_qalora",
    "use_bdlora",
    "alora_invocation_tokens",
    "arrow_config",
    "kasa_config",
    "layer_replication",
    "target_parameters",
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
    """Read the file. Raises UsageError unless it describes plain LoRA on a named base."""
    file = folder / ADAPTER_CONFIG
    stated = read_json(file, dict[str, Any], _MOST_BYTES) or {}
    if stated.get("peft_type") != "LORA":
        raise UsageError(
            f"{folder} holds an adapter whose peft_type is {stated.get('peft_type')!r:.40}, not 'LORA'; "
            f"correct {ADAPTER_CONFIG}, or {MERGE}"
        )
    unsupported = [name for name in _VARIANTS if stated.get(name)]
    if stated.get("init_lora_weights") not in _PLAIN_STARTS:
        unsupported.append("init_lora_weights")
    if unsupported:
        name = unsupported[0]
        raise UsageError(f"{file}: {name} is {stated[name]!r:.40}, and only plain LoRA is read; {MERGE}")
    config = read_json(file, AdapterConfig, _MOST_BYTES)
    if config is None or not config.base_model_name_or_path:
        raise UsageError(f"{file} names no base: set base_model_name_or_path to its folder, or to OWNER/NAME")
    return config
