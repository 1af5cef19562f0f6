"""Give a model of transformers the interface `Network`. The library's own modules compute everything but the head.

Letters in shapes: b windows of t tokens, c width.
"""

from functools import cache
from types import SimpleNamespace
from typing import Any

import torch
from jaxtyping import Float, Int
from torch import Tensor, nn

from fedgpt2.errors import SetupError
from fedgpt2.model.families.options import FAMILIES, library_config, options_of
from fedgpt2.model.network import Network, Reader, RunBlock
from fedgpt2.model.state import FlatState
from fedgpt2.types import ModelShape

__all__ = ["Adapter", "initialise"]


class Adapter(Network):
    """A model of one of `FAMILIES` whose parameters are views of one buffer, a `FlatState`."""

    def __init__(self, shape: ModelShape, weights: FlatState) -> None:
        """Raises SetupError if the installed transformers gives the model other tensors than `shape.spec()`."""
        super().__init__(shape)
        options = options_of(shape)
        self.logit_cap = options.final_logit_softcapping
        self.model = _without_weights(shape)
        if not options.tie_word_embeddings:
            self.lm_head = nn.Linear(shape.n_embd, shape.vocab_size, bias=False, device="meta")
        if {name: tuple(each.shape) for name, each in self.named_parameters()} != shape.schema():
            raise SetupError(
                f"the installed transformers builds another {shape.architecture} than the tested one; "
                "install the version in requirements-test.txt"
            )
        for block in self.model.layers:
            block.__class__ = _routed(block.__class__)
        if self.model.rotary_emb.rope_type == "longrope":
            self.model.rotary_emb.register_forward_hook(_rope_by_document, with_kwargs=True)
        self.eval()
        self.bind(weights)

    def bind(self, weights: FlatState, grads: FlatState | None = None) -> Network:
        """See `Network`; constants such as the rotary frequencies move to the device of the weights."""
        if weights.device.type != "meta":  # where they would lose their values
            self.move_constants(weights.device)
        return super().bind(weights, grads)

    def hidden_states(self, tokens: Int[Tensor, "b t"], run: RunBlock) -> Float[Tensor, "b t c"]:
        """See `Network`."""
        hidden: Tensor = self.model(tokens, use_cache=False, run=run).last_hidden_state
        return hidden

    def packed_states(
        self, tokens: Int[Tensor, "b t"], positions: Int[Tensor, "b t"], run: RunBlock
    ) -> Float[Tensor, "b t c"]:
        """See `Network`. Without a cache, transformers derives its masks from the positions, sliding ones too."""
        hidden: Tensor = self.model(tokens, position_ids=positions, use_cache=False, run=run).last_hidden_state
        return hidden

    def reader(self) -> Reader:
        """See `Network`; it keeps keys and values."""
        from transformers import DynamicCache

        past = DynamicCache(config=self.model.config)

        def read(tokens: Tensor) -> Tensor:
            hidden: Tensor = self.model(tokens[None], past_key_values=past, use_cache=True).last_hidden_state
            return hidden[:, -1]

        return read


def _without_weights(shape: ModelShape) -> Any:  # noqa: ANN401  (a class of transformers)
    """Build the model below the head, with its constants on the CPU and no memory for its parameters."""
    from transformers import AutoConfig, AutoModel

    stated = library_config(shape)
    # torch's fused attention cannot cap the scores, and transformers would leave the cap out in silence
    attention = "eager" if stated.get("attn_logit_softcapping") else _fused_attention()
    with torch.device("meta"):
        model = AutoModel.from_config(AutoConfig.for_model(**stated), attn_implementation=attention)
    for module in model.modules():
        for name, constant in module.named_buffers(recurse=False):
            setattr(module, name, torch.empty_like(constant, device="cpu"))
    model.initialize_weights()  # fills the constants, as after `from_pretrained`; the parameters have no values
    return model


def _rope_by_document(
    module: Any,  # noqa: ANN401  (a class of transformers)
    args: tuple[Tensor],
    kwargs: dict[str, Tensor],
    waves: tuple[Tensor, ...],
) -> tuple[Tensor, ...]:
    """Give short documents the short frequencies of LongRoPE; `waves`: the module's cosines and sines, [b, t, d].

    transformers chooses them for a whole batch, so a gradient would depend on how its sequences are divided.
    """
    positions = kwargs["position_ids"]
    limit = module.config.rope_parameters["original_max_position_embeddings"]
    length = positions.shape[1]
    if length <= limit:
        return waves
    starts = torch.arange(length, device=positions.device) - positions
    is_long = positions.gather(1, (starts + limit).clamp(0, length - 1)) >= limit
    short_waves = module.forward(*args, position_ids=positions.clamp(max=limit - 1))
    return tuple(torch.where(is_long[..., None], *pair) for pair in zip(waves, short_waves, strict=True))


@cache
def _fused_attention() -> str:
    """Register transformers' `sdpa` with a change for GPUs before Ampere, and return its name.

    Their fused kernel lacks grouped heads, and the plain one keeps whole attention matrices. So keys and values are
    repeated for each head there.
    """
    from transformers import AttentionInterface, AttentionMaskInterface
    from transformers.integrations.sdpa_attention import repeat_kv, sdpa_attention_forward
    from transformers.masking_utils import sdpa_mask

    ungrouped = SimpleNamespace(is_causal=True, num_key_value_groups=1)

    def attend(module: Any, query: Tensor, key: Tensor, value: Tensor, *more: Any, **options: Any) -> Any:  # noqa: ANN401
        if query.device.type == "cuda" and torch.cuda.get_device_capability(query.device)[0] < 8:
            key = repeat_kv(key, module.num_key_value_groups)
            value = repeat_kv(value, module.num_key_value_groups)
            module = ungrouped
        return sdpa_attention_forward(module, query, key, value, *more, **options)

    name = "fedgpt2_sdpa"
    AttentionInterface.register(name, attend)
    AttentionMaskInterface.register(name, sdpa_mask)
    return name


@cache
def _routed(block: type[nn.Module]) -> type[nn.Module]:
    """Derive a block that is applied by `run`. The model hands that argument down, as it does with all unknown ones."""

    class Routed(block):  # type: ignore[valid-type,misc]
        def forward(self, x: Tensor, *, run: RunBlock | None = None, **context: object) -> Tensor:
            result: Tensor = super().forward(x, **context) if run is None else run(self, x, **context)
            return result

    return Routed


def initialise(shape: ModelShape, seed: int) -> FlatState:
    """Draw initial weights as transformers does: matrices normal(0, `initializer_range`), biases 0, neutral norms.

    They are drawn on the CPU, in ASCII name order, so a seed gives the same weights for every device and library.
    """
    state = FlatState(shape.schema())
    generator = torch.Generator().manual_seed(seed)
    deviation = options_of(shape).initializer_range
    for name, view in state.views.items():
        if view.ndim == 2:
            view.normal_(0.0, deviation, generator=generator)
        elif name.endswith(".weight"):
            view.fill_(FAMILIES[str(shape.architecture)].gain)
    return state
