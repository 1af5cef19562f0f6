"""The tensors and the initial weights of the models of `FAMILIES`. No torch."""

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedgpt2.model.families import spec as families
from fedgpt2.model.families.examination import Traits
from fedgpt2.model.families.known.config_json import family_shape
from fedgpt2.model.families.known.options import FAMILIES, Family, Options, library_config, options_of
from fedgpt2.model_spec import ModelSpec, TensorSpec
from fedgpt2.types import ModelShape

if TYPE_CHECKING:
    from fedgpt2.model.flat_state import FlatState
    from fedgpt2.model.network import Network


class _KnownFamily(families.Family):
    """One object serves all ten types. Their options are bounded and tested, so they need no examination."""

    def stated(self, file: Path, config: Mapping[str, Any], generation: Mapping[str, Any]) -> ModelShape:
        return family_shape(file, config, generation)

    def spec(self, shape: ModelShape) -> ModelSpec:
        family, options = FAMILIES[str(shape.architecture)], options_of(shape)
        tensors = {
            "model.embed_tokens.weight": TensorSpec((shape.vocab_size, shape.n_embd), "embedding"),
            "model.norm.weight": TensorSpec((shape.n_embd,), "vector"),
        }
        if not options.tie_word_embeddings:
            tensors["lm_head.weight"] = TensorSpec((shape.vocab_size, shape.n_embd), "head")
        for layer in range(shape.n_layer):
            block = _block(shape, family, options, layer)
            tensors |= {f"model.layers.{layer}.{name}": tensor for name, tensor in block.items()}
        return ModelSpec(
            tensors,
            attention_width=shape.n_layer * shape.n_head * options.head_dim,
            activation_bytes=shape.n_layer * _activation_bytes(shape, family, options),
        )

    def config(self, shape: ModelShape) -> dict[str, Any]:
        return library_config(shape)

    def vocabulary(self, shape: ModelShape) -> dict[str, int]:
        return {"vocab_size": shape.vocab_size}

    def end_tokens(self, shape: ModelShape) -> list[int]:
        return list(options_of(shape).eos_token_id)

    def is_wrapped(self, shape: ModelShape) -> bool:
        return True

    def takes_offsets(self, shape: ModelShape) -> bool:
        # FlashAttention cannot cap scores, and these rotations ask the device for the largest position
        options = options_of(shape)
        follows_length = options.rope_scaling is not None and options.rope_scaling.rope_type in ("dynamic", "longrope")
        return not (options.attn_logit_softcapping or follows_length)

    def traits(self, shape: ModelShape) -> Traits:
        from fedgpt2.model.families.fused_attention import FUSED

        options = options_of(shape)
        attention = "eager" if options.attn_logit_softcapping else FUSED
        # LongRoPE chooses its frequencies by the longest text of a batch.
        is_longrope = options.rope_scaling is not None and options.rope_scaling.rope_type == "longrope"
        return Traits(
            attention, logit_cap=options.final_logit_softcapping, pads=not is_longrope, shares=not is_longrope
        )

    def network(self, shape: ModelShape, weights: "FlatState") -> "Network":
        from fedgpt2.model.families.known.overrides import fuse_norms, rope_by_document

        network = super().network(shape, weights)
        fuse_norms(network, shape)
        rotary = network.get_submodule("model.rotary_emb")
        if getattr(rotary, "rope_type", None) == "longrope":
            rotary.register_forward_hook(rope_by_document, with_kwargs=True)
        return network

    def initialise(self, shape: ModelShape, seed: int) -> "FlatState":
        from fedgpt2.model.families.known.overrides import initialise

        return initialise(shape, seed)


def _block(shape: ModelShape, family: Family, options: Options, layer: int) -> dict[str, TensorSpec]:
    width, inner = shape.n_embd, options.intermediate_size
    queries, keys = shape.n_head * options.head_dim, options.num_key_value_heads * options.head_dim
    linear = {  # [out, in]
        "self_attn.q_proj": (queries, width),
        "self_attn.k_proj": (keys, width),
        "self_attn.v_proj": (keys, width),
        "self_attn.o_proj": (width, queries),
        "mlp.gate_proj": (inner, width),
        "mlp.up_proj": (inner, width),
        "mlp.down_proj": (width, inner),
    }
    if family.fused:
        linear = {
            "self_attn.qkv_proj": (queries + 2 * keys, width),
            "self_attn.o_proj": (width, queries),
            "mlp.gate_up_proj": (2 * inner, width),
            "mlp.down_proj": (width, inner),
        }
    vector = partial(TensorSpec, role="vector", layer=layer)
    norms = ("input_layernorm", "post_attention_layernorm", *family.norms)
    tensors = {f"{name}.weight": vector((width,)) for name in norms}
    if family.head_norms:
        tensors |= {f"self_attn.{name}.weight": vector((options.head_dim,)) for name in ("q_norm", "k_norm")}
    for name, size in linear.items():
        part, _, leaf = name.partition(".")
        residual = leaf in ("o_proj", "down_proj")
        tensors[f"{name}.weight"] = TensorSpec(size, "matrix", layer, output_axis=0, residual=residual)
        if leaf in family.biases or (options.mlp_bias if part == "mlp" else options.attention_bias):
            tensors[f"{name}.bias"] = vector(size[:1], residual=residual)
    return tensors


def _activation_bytes(shape: ModelShape, family: Family, options: Options) -> int:
    """Estimate what a token leaves in a block: three vectors for each norm, and four each in attention and MLP."""
    queries = shape.n_head * options.head_dim
    normalised = (2 + len(family.norms)) * shape.n_embd + (2 * queries if family.head_norms else 0)
    return 4 * (3 * normalised + 4 * queries + 4 * options.intermediate_size)


ARCHITECTURE = _KnownFamily()
