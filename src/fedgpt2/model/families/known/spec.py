"""The tensors and the initial weights of the models of `FAMILIES`. No torch."""

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from fedgpt2.errors import UsageError, printable
from fedgpt2.model.families import spec as families
from fedgpt2.model.families.known.options import FAMILIES, LAYER_TYPES, Family, Options, library_config, options_of
from fedgpt2.model.families.spec import Traits, import_library, require_library
from fedgpt2.model_spec import ModelSpec, TensorSpec
from fedgpt2.types import MOST_LAYERS, MOST_WIDTH, ModelShape

if TYPE_CHECKING:
    from fedgpt2.model.network import Network
    from fedgpt2.model.state import FlatState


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
        from fedgpt2.model.families.building import FUSED

        options = options_of(shape)
        attention = "eager" if options.attn_logit_softcapping else FUSED
        # LongRoPE chooses its frequencies by the longest text of a batch.
        is_longrope = options.rope_scaling is not None and options.rope_scaling.rope_type == "longrope"
        return Traits(
            attention, logit_cap=options.final_logit_softcapping, pads=not is_longrope, shares=not is_longrope
        )

    def network(self, shape: ModelShape, weights: "FlatState") -> "Network":
        from fedgpt2.model.families.known.computing import fuse_norms, rope_by_document

        network = super().network(shape, weights)
        fuse_norms(network, shape)
        rotary = network.get_submodule("model.rotary_emb")
        if getattr(rotary, "rope_type", None) == "longrope":
            rotary.register_forward_hook(rope_by_document, with_kwargs=True)
        return network

    def initialise(self, shape: ModelShape, seed: int) -> "FlatState":
        from fedgpt2.model.families.known.computing import initialise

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


# --- config.json of a model of `FAMILIES`, reduced to a `ModelShape`.

_SIZES = ("num_hidden_layers", "num_attention_heads", "hidden_size", "max_position_embeddings", "vocab_size")
_ATTRIBUTES = (
    *("intermediate_size", "num_key_value_heads", "head_dim", "tie_word_embeddings"),
    *("rms_norm_eps", "initializer_range", "pad_token_id"),
)
_POSITIONS = ("rope_parameters", "rope_theta", "rope_scaling", "rope_local_base_freq")
_OF_ONE_FAMILY = {"phi3": ["original_max_position_embeddings"], "smollm3": ["no_rope_layer_interval"]}
_WINDOWS = ("use_sliding_window", "max_window_layers", "sliding_window_pattern")
# settings with which transformers computes something that no option states, and their harmless values
_FIXED: Mapping[str, tuple[object, ...]] = {
    "is_causal": (None, True),
    "use_bidirectional_attention": (None, False),
    "partial_rotary_factor": (None, 1),
    "per_layer_config": (None,),
}
_LETTERS = {name: letter for letter, name in LAYER_TYPES.items()}


def family_shape(file: Path, config: Mapping[str, Any], generation: Mapping[str, Any]) -> ModelShape:
    """Return the model that `config`, the content of `file`, describes. It imports transformers.

    `generation`: the content of its generation_config.json.
    Raises UsageError for one that cannot be built here, and SetupError without transformers.
    """
    kind = config["model_type"]
    _check(file, config)
    require_library(kind)
    import_library()
    read = _completed(file, config)
    try:
        values = _options(read) | {"eos_token_id": _ends(config, generation)}
        options = msgspec.json.encode(msgspec.convert(values, Options)).decode()
        layers, heads, width, context, tokens = (getattr(read, name) for name in _SIZES)
        shape = ModelShape(layers, heads, width, context, tokens, kind, options)
        options_of(shape)
    except (UsageError, msgspec.ValidationError) as error:
        raise UsageError(printable(f"{file}: {error}")) from error
    if width % heads:
        raise UsageError(f"{file}: the width {width} is not a multiple of its heads")
    return shape


def _check(file: Path, config: Mapping[str, Any]) -> None:
    """Check what transformers must not see unchecked: it makes a list with an entry for each layer, for example."""
    for name in _SIZES:
        size, most = config.get(name, 1), MOST_LAYERS if name == "num_hidden_layers" else MOST_WIDTH
        if type(size) is not int or not 0 < size <= most:
            raise UsageError(f"{file}: {name} is {size!r:.40}, not a number from 1 to {most:,}")
    fixed = {**_FIXED, **({"layer_types": (None,)} if config["model_type"] == "mistral" else {})}
    for name, harmless in fixed.items():
        if config.get(name) not in harmless and name not in FAMILIES[config["model_type"]].options:
            raise UsageError(f"{file}: a model with {name} {config[name]!r:.40} is not supported; name another one")


def _completed(file: Path, config: Mapping[str, Any]) -> Any:  # noqa: ANN401  (a class of transformers)
    """Let transformers fill in its defaults and read older forms. It gets only the entries that `_options` needs."""
    from huggingface_hub.errors import StrictDataclassError
    from transformers import AutoConfig

    family = FAMILIES[config["model_type"]]
    needed = {"model_type", family.activation, *family.options, *_SIZES, *_ATTRIBUTES, *_POSITIONS, *_WINDOWS}
    needed.update(_OF_ONE_FAMILY.get(config["model_type"], ()))
    stated = {name: value for name, value in config.items() if name in needed}
    try:
        return AutoConfig.for_model(**stated, bos_token_id=None, eos_token_id=None)
    except (StrictDataclassError, ArithmeticError, AttributeError, LookupError, TypeError, ValueError) as error:
        raise UsageError(printable(f"{file}: transformers refuses it: {' '.join(str(error).split())}")) from error


def _options(read: Any) -> dict[str, Any]:  # noqa: ANN401
    """Return the fields of `Options`, unchecked, for a configuration of transformers."""
    family = FAMILIES[read.model_type]
    values = {name: getattr(read, name, None) for name in (*_ATTRIBUTES, *family.options)}
    values["hidden_act"] = getattr(read, family.activation)
    values["head_dim"] = values["head_dim"] or read.hidden_size // read.num_attention_heads
    if (values["pad_token_id"] or 0) < 0:  # some early conversions have -1 for none
        values["pad_token_id"] = None
    if "layer_types" in values:
        values["layer_types"] = _period("".join(_LETTERS.get(name, "?") for name in read.layer_types))
    if "no_rope_layers" in values:
        values["no_rope_layers"] = _period("".join(map(str, read.no_rope_layers)))
    rope = dict(read.rope_parameters)
    if "partial_rotary_factor" in values:
        values["partial_rotary_factor"] = rope.pop("partial_rotary_factor")
    if "rope_local_base_freq" in values:
        local, rope = _positions(rope["sliding_attention"]), rope["full_attention"]
        if local["rope_scaling"]:
            raise UsageError("stretched positions in sliding attention are not supported; name another model")
        values["rope_local_base_freq"] = local["rope_theta"]
    return {name: value for name, value in (values | _positions(rope)).items() if value is not None}


def _positions(parameters: Mapping[str, Any]) -> dict[str, Any]:
    scaling = {name: value for name, value in parameters.items() if name not in ("rope_theta", "type")}
    stretched = scaling != {"rope_type": "default"}
    return {"rope_theta": parameters.get("rope_theta"), "rope_scaling": scaling if stretched else None}


def _period(letters: str) -> str:
    """Return the shortest beginning of `letters` that gives them all if it is repeated."""
    periods = (length for length in range(1, len(letters)) if letters.startswith(letters[length:]))
    return letters[: next(periods, len(letters))]


def _ends(*configs: Mapping[str, Any]) -> list[int]:
    """Return the tokens that end a generation. Raises msgspec.ValidationError."""
    stated = [msgspec.convert(config.get("eos_token_id"), int | list[int] | None) for config in configs]
    lists = [[each] if isinstance(each, int) else each or [] for each in stated]
    return list(dict.fromkeys(token for tokens in lists for token in tokens))
