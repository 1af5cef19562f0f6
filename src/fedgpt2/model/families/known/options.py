"""The known families, and all that a configuration may say of a model beside its sizes. No torch.

Options come from strangers, in orders. So they are numbers within bounds and names from fixed lists, and nothing else
reaches transformers, whose configurations can also name code to import or to fetch.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import cycle, islice
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta, Struct

from fedgpt2.errors import UsageError, printable
from fedgpt2.types import MOST_LAYERS, MOST_WIDTH, ModelShape

_MOST_CHARACTERS = 4096  # of the options as JSON
LAYER_TYPES = {"f": "full_attention", "s": "sliding_attention"}

_Size = Annotated[int, Meta(ge=1, le=MOST_WIDTH)]
_Token = Annotated[int, Meta(ge=0, lt=MOST_WIDTH)]
_Factor = Annotated[float, Meta(gt=0, le=1e6)]
_Small = Annotated[float, Meta(gt=0, le=1)]
_Base = Annotated[float, Meta(gt=1, le=1e12)]


@dataclass(frozen=True)
class Family:
    """How the models of one `model_type` differ from the others."""

    title: str
    model_class: str  # in transformers
    options: tuple[str, ...]  # those that it has beside the ones of all families
    activation: str = "hidden_act"  # its name for this option
    biases: tuple[str, ...] = ()  # layers that have one whatever the options say
    norms: tuple[str, ...] = ()  # further ones in a block, of the model's width
    head_norms: bool = False  # whether queries and keys are normalised
    gain: float = 1.0  # the weight with which a norm leaves its result as it is
    fused: bool = False  # whether one matrix gives queries, keys and values, and one both inputs of the MLP's gate


_WINDOWS = ("sliding_window", "layer_types")
_GEMMA = ("attention_bias", *_WINDOWS, "query_pre_attn_scalar", "attn_logit_softcapping", "final_logit_softcapping")
_GEMMA_NORMS = ("pre_feedforward_layernorm", "post_feedforward_layernorm")

FAMILIES: Mapping[str, Family] = {
    "llama": Family("Llama", "LlamaForCausalLM", ("attention_bias", "mlp_bias")),
    "mistral": Family("Mistral", "MistralForCausalLM", ("sliding_window",)),
    "ministral": Family("Ministral", "MinistralForCausalLM", _WINDOWS),
    "phi3": Family("Phi-3", "Phi3ForCausalLM", ("sliding_window", "partial_rotary_factor"), fused=True),
    "smollm3": Family("SmolLM3", "SmolLM3ForCausalLM", ("attention_bias", "mlp_bias", *_WINDOWS, "no_rope_layers")),
    "qwen2": Family("Qwen2", "Qwen2ForCausalLM", _WINDOWS, biases=("q_proj", "k_proj", "v_proj")),
    "qwen3": Family("Qwen3", "Qwen3ForCausalLM", ("attention_bias", *_WINDOWS), head_norms=True),
    "gemma": Family("Gemma", "GemmaForCausalLM", ("attention_bias",), gain=0.0),
    "gemma2": Family("Gemma 2", "Gemma2ForCausalLM", _GEMMA, "hidden_activation", norms=_GEMMA_NORMS, gain=0.0),
    "gemma3_text": Family(
        "Gemma 3",
        "Gemma3ForCausalLM",
        (*_GEMMA, "rope_local_base_freq"),
        "hidden_activation",
        norms=_GEMMA_NORMS,
        head_norms=True,
        gain=0.0,
    ),
}
"""By `model_type`, which is also the name in `ARCHITECTURES`."""

_OF_SOME = sorted({name for family in FAMILIES.values() for name in family.options})


class Rope(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """How rotary positions are stretched for a longer context."""

    rope_type: Literal["linear", "dynamic", "yarn", "llama3", "longrope"]
    factor: _Factor | None = None
    original_max_position_embeddings: _Size | None = None
    low_freq_factor: _Factor | None = None
    high_freq_factor: _Factor | None = None
    attention_factor: _Factor | None = None
    beta_fast: _Factor | None = None
    beta_slow: _Factor | None = None
    short_factor: tuple[_Factor, ...] = ()  # of longrope, for each frequency
    long_factor: tuple[_Factor, ...] = ()

    def __post_init__(self) -> None:
        if self.rope_type != "longrope" and self.factor is None:
            raise ValueError(f"{self.rope_type} needs a factor")
        needed = (self.original_max_position_embeddings, self.low_freq_factor, self.high_freq_factor)
        if self.rope_type == "llama3" and None in needed:
            raise ValueError("llama3 needs original_max_position_embeddings, low_freq_factor and high_freq_factor")


class Options(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The content of `ModelShape.options`. The names are those of config.json."""

    intermediate_size: _Size
    num_key_value_heads: _Size
    head_dim: _Size
    tie_word_embeddings: bool = True
    hidden_act: Literal["silu", "gelu", "gelu_new", "gelu_pytorch_tanh", "relu", "relu2"] = "silu"
    rms_norm_eps: _Small = 1e-6
    initializer_range: _Small = 0.02
    rope_theta: _Base = 10_000.0
    rope_scaling: Rope | None = None
    pad_token_id: _Token | None = None  # its row of the embedding gets no gradient from being read
    eos_token_id: Annotated[tuple[_Token, ...], Meta(max_length=16)] = ()  # that end a generation in an export
    # only in some families
    attention_bias: bool = False
    mlp_bias: bool = False
    sliding_window: _Size | None = None
    layer_types: Annotated[str, Meta(pattern="^[fs]+\\Z")] = "f"  # keys of `LAYER_TYPES`, repeated over the blocks
    rope_local_base_freq: _Base = 10_000.0
    query_pre_attn_scalar: _Size = 256
    attn_logit_softcapping: _Factor | None = None
    final_logit_softcapping: _Factor | None = None
    partial_rotary_factor: _Small = 1.0
    no_rope_layers: Annotated[str, Meta(pattern="^[01]+\\Z")] = "1"  # repeated over the blocks; 0: no positions


def options_of(shape: ModelShape) -> Options:
    """Read and check the options of a model of one of `FAMILIES`. Raises UsageError."""
    text = shape.options or "{}"
    if shape.n_layer > MOST_LAYERS:
        raise UsageError(f"a model of {shape.n_layer:,} layers; at most {MOST_LAYERS:,} are possible")
    if len(text) > _MOST_CHARACTERS:
        raise UsageError(f"the model's options have {len(text):,} characters; at most {_MOST_CHARACTERS:,} are read")
    usual = {
        "intermediate_size": 4 * shape.n_embd,
        "num_key_value_heads": shape.n_head,
        "head_dim": shape.n_embd // shape.n_head,
    }
    try:
        options = msgspec.convert(usual | msgspec.json.decode(text, type=dict[str, Any]), Options)
    except (msgspec.DecodeError, RecursionError, UnicodeError) as error:
        raise UsageError(printable(f"the model's options: {error}")) from error
    if fault := _contradiction(shape, options):
        raise UsageError(f"the model's options: {fault}")
    return options


def with_each_kind_of_layer(shape: ModelShape) -> ModelShape:
    """Return a model like `shape` with one layer of each kind, but at least two. Raises UsageError.

    It has no special tokens, so that its vocabulary can be cut too.
    """
    options = options_of(shape)
    kinds = sorted(set(islice(zip(cycle(options.layer_types), cycle(options.no_rope_layers)), shape.n_layer)))
    types, rotations = map("".join, zip(*kinds, strict=True))
    changes = {"layer_types": types, "no_rope_layers": rotations, "pad_token_id": None, "eos_token_id": ()}
    stated = {name: changes.get(name, value) for name, value in msgspec.json.decode(shape.options or "{}").items()}
    return msgspec.structs.replace(shape, n_layer=max(2, len(kinds)), options=msgspec.json.encode(stated).decode())


def _contradiction(shape: ModelShape, options: Options) -> str | None:
    """Return why these options give no model of this family and size; None if they do."""
    family, given = FAMILIES[str(shape.architecture)], msgspec.to_builtins(options)
    if foreign := [name for name in _OF_SOME if name in given and name not in family.options]:
        return f"{family.title} has no {foreign[0]}"
    if shape.n_head % options.num_key_value_heads:
        return f"num_key_value_heads {options.num_key_value_heads} does not divide the {shape.n_head} heads"
    if options.head_dim % 2 or options.head_dim < 4:
        return f"head_dim is {options.head_dim}; rotary positions need an even number from 4"
    if fault := _longrope_fault(shape, options):
        return fault
    if "s" in options.layer_types and options.sliding_window is None:
        return "layer_types has sliding attention, but there is no sliding_window"
    if (options.pad_token_id or 0) >= shape.vocab_size:
        return f"pad_token_id {options.pad_token_id} is not one of the {shape.vocab_size:,} tokens"
    return None


def _longrope_fault(shape: ModelShape, options: Options) -> str | None:
    rope = options.rope_scaling
    if rope is None:
        return None
    if (rope.rope_type == "longrope") != (shape.architecture == "phi3"):
        return f"rope_type {rope.rope_type} is not supported in this family"
    if rope.rope_type != "longrope":
        return None
    rotated = [int(size * options.partial_rotary_factor) for size in (options.head_dim, shape.n_embd // shape.n_head)]
    if len({*rotated, 2 * len(rope.short_factor), 2 * len(rope.long_factor)}) > 1:
        return "longrope needs a short_factor and a long_factor for each frequency"
    return None if (rope.original_max_position_embeddings or 0) > 1 else "longrope needs the original context length"


def _published_longrope(scaling: dict[str, Any] | None) -> dict[str, Any] | None:
    """Return Phi's `rope_scaling` as its published models have it, which is the only form that transformers 4 reads.

    The kind is named `type` there, and the original context length stands beside `rope_scaling`.
    """
    if scaling is None:
        return None
    moved = ("rope_type", "original_max_position_embeddings")
    return {"type": scaling["rope_type"]} | {name: value for name, value in scaling.items() if name not in moved}


def library_config(shape: ModelShape) -> dict[str, Any]:
    """Return the content of config.json, in the form that transformers 4 and 5 both read. Raises UsageError."""
    family, options = FAMILIES[str(shape.architecture)], options_of(shape)
    values = msgspec.structs.asdict(options)
    config = {name: value for name, value in values.items() if name in family.options or name not in _OF_SOME}
    config[family.activation] = config.pop("hidden_act")
    config["rope_scaling"] = msgspec.json.decode(msgspec.json.encode(options.rope_scaling))
    if shape.architecture == "phi3":
        original = options.rope_scaling and options.rope_scaling.original_max_position_embeddings
        config["original_max_position_embeddings"] = original or shape.block_size
        config["rope_scaling"] = _published_longrope(config["rope_scaling"])
    if "no_rope_layers" in family.options:
        config["no_rope_layers"] = [int(digit) for digit in (options.no_rope_layers * shape.n_layer)[: shape.n_layer]]
    config["eos_token_id"] = list(options.eos_token_id) or None
    if "layer_types" in family.options:
        pattern = options.layer_types
        config["layer_types"] = [LAYER_TYPES[pattern[layer % len(pattern)]] for layer in range(shape.n_layer)]
        config["use_sliding_window"] = options.sliding_window is not None  # Qwen ignores the window without it
        config["sliding_window"] = options.sliding_window or shape.block_size  # Gemma makes its mask in any case
    return config | {
        "architectures": [family.model_class],
        "model_type": shape.architecture,
        "num_hidden_layers": shape.n_layer,
        "num_attention_heads": shape.n_head,
        "hidden_size": shape.n_embd,
        "max_position_embeddings": shape.block_size,
        "vocab_size": shape.vocab_size,
        "attention_dropout": 0.0,
        "bos_token_id": None,
    }
