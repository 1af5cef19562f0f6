"""Reduce the config.json of a known family, one of `FAMILIES`, to a `ModelShape`."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from fedgpt2.errors import UsageError, printable
from fedgpt2.model.families.known.options import FAMILIES, LAYER_TYPES, Options, options_of
from fedgpt2.model.families.optional_libraries import import_library, require_library
from fedgpt2.types import MOST_LAYERS, MOST_WIDTH, ModelShape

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
