"""Run a model of transformers as far as its output head: on sequences, on a tree, or with a cache of keys and values.

Letters in shapes: b windows of t tokens, c width.
"""

from contextvars import ContextVar
from functools import cache
from typing import Any

import torch
from jaxtyping import Float, Int
from torch import Tensor, nn
from transformers import PreTrainedConfig

from fedgpt2.model.families.building import LibraryModel, blocks_of
from fedgpt2.model.families.fused_attention import FUSED
from fedgpt2.model.families.packed_documents import stating
from fedgpt2.model.network import BatchReader, RunBlock, Visible, without_padding
from fedgpt2.model.varlen_attention import Offsets

_RUN: ContextVar[RunBlock | None] = ContextVar("run", default=None)  # applies the blocks of the present pass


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
        with stating(is_packed="position_ids" in inputs):
            model(tokens, **{"use_cache": False, **inputs})
    except _AtHead as reached:
        return reached.states
    finally:
        _RUN.reset(before)
    raise ValueError("the model does not call its output head")


def tree_before_head(
    model: LibraryModel,
    tokens: Int[Tensor, "b t"],
    positions: Int[Tensor, "b t"],
    visible: Visible | Offsets,
    run: RunBlock | None = None,
) -> Float[Tensor, "b t c"]:
    """Return `Network.tree_states` of a routed model. The library uses such a mask in place of all its own."""
    if isinstance(visible, Offsets):
        unused = tokens.new_empty(1, 1, 1, 1, dtype=torch.bool)
        return states_before_head(model, tokens, run, position_ids=positions, attention_mask=unused, offsets=visible)
    mask = visible if model.config._attn_implementation == FUSED else torch.where(visible, 0.0, -torch.inf)
    return states_before_head(model, tokens, run, position_ids=positions, attention_mask=mask)


def narrowest_window(config: PreTrainedConfig, context: int) -> int:
    """Return the length up to which no sliding window and no chunk of attention hides a token."""
    stated = config.get_text_config().to_dict()
    windows = [size for name, size in stated.items() if name.endswith(("window", "window_size", "chunk_size"))]
    return min([context, *(size for size in windows if type(size) is int and size > 0)])


def caching_reader(model: LibraryModel, padding: Int[Tensor, " b"] | None = None) -> BatchReader:
    """Return a reader for a routed model that keeps keys and values, as long as the library's `generate` would.

    `padding`: the number of tokens to ignore at the start of each text.
    """
    return _CachingReader(model, padding)


class _CachingReader(BatchReader):
    def __init__(self, model: LibraryModel, padding: Int[Tensor, " b"] | None) -> None:
        self._model = model
        self._padding = padding
        self._shared = 0  # tokens before the padding
        self._past = self._new_cache()
        self._parts: list[Tensor] = []

    def read(self, tokens: Int[Tensor, "b t"]) -> Float[Tensor, "b c"]:
        self._parts.append(tokens)
        texts = torch.cat(self._parts, 1)
        masks = {}
        if self._padding is not None:
            positions, is_real = without_padding(texts.shape[1], self._padding, self._shared)
            masks = {"attention_mask": is_real.long(), "position_ids": positions}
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

    def fork(self, padding: Int[Tensor, " b"]) -> None:
        self.keep(torch.zeros_like(padding))
        self._padding = padding
        self._shared = sum(part.shape[1] for part in self._parts)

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
