"""Build a model of transformers without weights, and run it as far as its output head.

Letters in shapes: b windows of t tokens, c width.
"""

import json
from collections.abc import Mapping
from contextvars import ContextVar
from functools import cache
from types import SimpleNamespace
from typing import Any, TypeAlias

import torch
from jaxtyping import Float, Int
from torch import Tensor, nn

from fedgpt2.model.network import BatchReader, RunBlock

__all__ = [
    "FUSED",
    "LibraryModel",
    "blocks_of",
    "caching_reader",
    "config_of",
    "constants_of",
    "fill_constants",
    "route",
    "states_before_head",
    "without_weights",
]

LibraryModel: TypeAlias = Any  # a class of transformers
FUSED = "fedgpt2_sdpa"  # the attention of `_register_attention`

_RUN: ContextVar[RunBlock | None] = ContextVar("run", default=None)  # applies the blocks of the present pass


def config_of(stated: Mapping[str, Any]) -> Any:  # noqa: ANN401  (a class of transformers)
    """Return the library's object for the content of a config.json, where infinity is {"__float__": "Infinity"}."""
    from transformers import AutoConfig

    def decoded(entry: dict[str, Any]) -> object:
        return float(entry["__float__"]) if entry.keys() == {"__float__"} else entry

    # Of two names for one setting the later counts, so all processes must read them in the same order.
    return AutoConfig.for_model(**json.loads(json.dumps(stated, sort_keys=True), object_hook=decoded))


def without_weights(stated: Mapping[str, Any], attention: str) -> LibraryModel:
    """Build the model of a config.json on the meta device, without dropout. `attention`: the name of its kernel."""
    from fedgpt2.model.families.text_models import language_model

    _register_attention()
    with torch.device("meta"):
        model = language_model(config_of(stated), attn_implementation=attention)
    return model.eval()


def constants_of(model: LibraryModel) -> dict[str, Tensor]:
    """Return the buffers that follow from the configuration, such as rotary frequencies; no checkpoint has them."""
    stored = model.state_dict().keys()
    return {name: each for name, each in model.named_buffers(remove_duplicate=False) if name not in stored}


def fill_constants(model: LibraryModel) -> None:
    """Compute the `constants_of` a model on the CPU, as `from_pretrained` does. One that it forgets is not finite."""
    for name, constant in constants_of(model).items():
        owner, _, leaf = name.rpartition(".")
        unset = torch.full_like(constant, torch.nan if constant.is_floating_point() else 0, device="cpu")
        setattr(model.get_submodule(owner), leaf, unset)
    model.initialize_weights()  # the parameters have no values


def blocks_of(model: LibraryModel) -> tuple[str, nn.ModuleList]:
    """Return the path and the content of the list of modules that has the most parameters. Raises ValueError."""
    lists = [(name, each) for name, each in model.named_modules() if isinstance(each, nn.ModuleList)]
    return max(lists, key=lambda pair: sum(each.numel() for each in pair[1].parameters()))


def route(model: LibraryModel) -> None:
    """Prepare a model for `states_before_head`. It then gives no logits."""
    for block in blocks_of(model)[1]:
        kind: type = block.__class__
        block.__class__ = _routed(kind)
    model.get_output_embeddings().register_forward_pre_hook(_stop)


def states_before_head(
    model: LibraryModel, tokens: Int[Tensor, "b t"], run: RunBlock | None = None, **inputs: object
) -> Float[Tensor, "b t c"]:
    """Return what the head of a routed model reads. `run` applies each block; `inputs` go to the model's `forward`."""
    before = _RUN.set(run)
    try:
        model(tokens, **{"use_cache": False, **inputs})
    except _AtHead as reached:
        return reached.states
    finally:
        _RUN.reset(before)
    raise ValueError("the model does not call its output head")


def caching_reader(model: LibraryModel, padding: Int[Tensor, " b"] | None = None) -> BatchReader:
    """Return a reader for a routed model that keeps keys and values, as long as the library's `generate` would.

    `padding`: the number of tokens to ignore at the start of each text.
    """
    return _CachingReader(model, padding)


class _CachingReader(BatchReader):
    def __init__(self, model: LibraryModel, padding: Int[Tensor, " b"] | None) -> None:
        self._model = model
        self._padding = padding
        self._past = self._new_cache()
        self._parts: list[Tensor] = []

    def read(self, tokens: Int[Tensor, "b t"]) -> Float[Tensor, "b c"]:
        self._parts.append(tokens)
        texts = torch.cat(self._parts, 1)
        masks = {}
        if self._padding is not None:
            positions = torch.arange(texts.shape[1], device=texts.device) - self._padding[:, None]
            masks = {"attention_mask": (positions >= 0).long(), "position_ids": positions.clamp(min=0)}
        inputs = self._model.prepare_inputs_for_generation(
            texts,
            next_sequence_length=tokens.shape[1],
            cache=self._past,
            use_cache=True,
            is_first_iteration=len(self._parts) == 1,
            **masks,
        )
        if inputs.get("cache") is None:  # it is out of date, as where LongRoPE changes its frequencies
            self._past = self._new_cache()
            tokens = texts
        else:
            masks = {name: inputs[name] for name in masks.keys() & inputs.keys()}
        return states_before_head(self._model, tokens, None, cache=self._past, use_cache=True, **masks)[:, -1]

    def keep(self, rows: Int[Tensor, " n"]) -> None:
        self._past.reorder_cache(rows)  # unlike `batch_select_indices`, it knows recurrent states too
        self._parts = [part[rows] for part in self._parts]
        if self._padding is not None:
            self._padding = self._padding[rows]

    def _new_cache(self) -> Any:  # noqa: ANN401  (a class of transformers)
        from transformers import DynamicCache

        return DynamicCache(config=self._model.config)


class _AtHead(BaseException):  # so that no handler of the library takes it for an error
    """Ends a pass before the logits, which `head_loss` computes in far less memory."""

    def __init__(self, states: Tensor) -> None:
        self.states = states


def _stop(_head: nn.Module, inputs: tuple[Tensor]) -> None:
    raise _AtHead(inputs[0])


@cache
def _routed(block: type[nn.Module]) -> type[nn.Module]:
    """Derive a block that is applied by the `run` of the present pass, which calls it again with `others`."""

    class Routed(block):  # type: ignore[valid-type,misc]
        def forward(self, *args: Any, others: tuple[object, ...] | None = None, **context: Any) -> Any:  # noqa: ANN401
            if others is not None:
                return super().forward(*args, *others, **context)
            if (run := _RUN.get()) is None:
                return super().forward(*args, **context)
            x = args[0] if args else context.pop("hidden_states")
            return run(self, x, others=args[1:], **context)

    return Routed


def _has_flash_attention(query: Tensor) -> bool:
    """Whether FlashAttention can take a query on CUDA: it needs 16 bits, and a GPU since Ampere."""
    has_16_bits = query.dtype != torch.float32 or torch.is_autocast_enabled("cuda")
    return has_16_bits and torch.cuda.get_device_capability(query.device)[0] >= 8


@cache
def _register_attention() -> None:
    """Register transformers' `sdpa` as `FUSED`, with keys and values repeated where that saves memory.

    On CUDA, only FlashAttention and the plain kernel take grouped heads, and the plain one keeps whole attention
    matrices. With keys and values for each head, the memory-efficient kernel can stand in for FlashAttention.
    """
    from transformers import AttentionInterface, AttentionMaskInterface
    from transformers.integrations.sdpa_attention import repeat_kv, sdpa_attention_forward
    from transformers.masking_utils import sdpa_mask

    ungrouped = SimpleNamespace(is_causal=True, num_key_value_groups=1)

    def attend(module: Any, query: Tensor, key: Tensor, value: Tensor, *more: Any, **options: Any) -> Any:  # noqa: ANN401
        if query.device.type == "cuda" and not _has_flash_attention(query):
            groups = getattr(module, "num_key_value_groups", 1)
            key = repeat_kv(key, groups)
            value = repeat_kv(value, groups)
            module = ungrouped
        return sdpa_attention_forward(module, query, key, value, *more, **options)

    AttentionInterface.register(FUSED, attend)
    AttentionMaskInterface.register(FUSED, sdpa_mask)
