"""Read, check and write a model's config.json."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from msgspec import structs

from fedgpt2.errors import UsageError, printable
from fedgpt2.model.families.optional_libraries import import_library, require_library
from fedgpt2.model.families.spec import ARCHITECTURE, family_named, family_of
from fedgpt2.model.gpt2_spec import UNTIED
from fedgpt2.model.pretrained.adapter_config import ADAPTER_CONFIG, MERGE
from fedgpt2.model.pretrained.json_files import read_json
from fedgpt2.model.stored_tensors import HEAD, open_tensors, published_name
from fedgpt2.model.tokenizer.gpt2 import GPT2_TOKENIZER
from fedgpt2.types import ModelShape

_MOST_BYTES = 16 << 20
# settings that change what a GPT-2 computes, with their values in the published models
_FIXED: Mapping[str, object] = {
    "model_type": "gpt2",
    "activation_function": "gelu_new",
    "layer_norm_epsilon": 1e-5,
    "scale_attn_weights": True,
    "scale_attn_by_inverse_layer_idx": False,
    "add_cross_attention": False,
}
_SAME_ACTIVATION = ("gelu_pytorch_tanh", "gelu_fast", "gelu_python_tanh", "gelu_accurate")  # all are gelu_new's formula
# in the order of `ModelShape`: name, the other name that transformers accepts, default
_SIZES = (
    ("n_layer", "num_hidden_layers", 12),
    ("n_head", "num_attention_heads", 12),
    ("n_embd", "hidden_size", 768),
    ("n_positions", "max_position_embeddings", 1024),
    ("vocab_size", "vocab_size", GPT2_TOKENIZER.size),
)


def read_config(folder: Path, name: str = "config.json") -> dict[str, Any]:
    """Read config.json. Raises UsageError unless it names a type of transformers, or a GPT-2 as published."""
    config = read_json(folder / name, dict[str, Any], _MOST_BYTES)
    if config is None and (folder / ADAPTER_CONFIG).is_file():
        raise UsageError(f"{folder} holds an adapter, where a whole model is needed; {MERGE}")
    if config is None:
        raise UsageError(f"{folder} holds no model: config.json is missing; name another folder")
    if config.get("model_type") == "gemma3" and isinstance(text := config.get("text_config"), dict):
        # without the layers for images; transformers caps the logits only of a Gemma 3 that never had them
        config |= {**text, "model_type": "gemma3_text", "final_logit_softcapping": None}
    kind = config.get("model_type")
    if not (isinstance(kind, str) and _is_known(kind)):
        raise UsageError(
            f"{folder}: model_type is {kind!r:.40}, which is no language model of the installed transformers; "
            'if it is a new one, run python -m pip install -U "transformers<6"'
        )
    if config.get("auto_map") and kind not in ("gpt2", "phi3", "falcon"):  # whose code transformers has taken over
        raise UsageError(
            f"{folder}: auto_map in config.json names code of the model's own, which is never run; "
            f"if the model is a plain {kind}, remove that entry in a copy of it"
        )
    if config.get("quantization_config"):
        raise UsageError(f"{folder}: the weights are quantised; name the model from which they were made")
    if kind == "gpt2":
        _check_gpt2(folder, config)
    return config


def _is_known(kind: str) -> bool:
    """Whether a `model_type` is a causal language model, or wraps one. Raises SetupError without transformers."""
    if kind == "gpt2" or family_named(kind) is not ARCHITECTURE:
        return True
    require_library(printable(kind[:40]))
    import_library()
    from transformers.models.auto import modeling_auto as types

    from fedgpt2.model.families.building import is_text_model

    return is_text_model(kind) or kind in types.MODEL_FOR_MULTIMODAL_LM_MAPPING_NAMES


def _check_gpt2(folder: Path, config: Mapping[str, Any]) -> None:
    stated = {**_FIXED, **config}
    if stated["activation_function"] in _SAME_ACTIVATION:
        stated["activation_function"] = _FIXED["activation_function"]
    for name, value in _FIXED.items():
        if stated[name] != value:
            raise UsageError(f"{folder}: no GPT-2 as published: {name} is {stated[name]!r}, not {value!r}")


def stated_shape(folder: Path, config: Mapping[str, Any], name: str = "config.json") -> ModelShape:
    """Return the sizes in `config`, the file `name` of `folder`. Raises UsageError for impossible ones."""
    file = folder / name
    if config["model_type"] != "gpt2":
        generation = read_json(file.with_name("generation_config.json"), dict[str, Any]) or {}
        return family_named(config["model_type"]).stated(file, config, generation)
    sizes = {key: config.get(other, config.get(key, default)) for key, other, default in _SIZES}
    for key, size in sizes.items():
        if type(size) is not int or not 0 < size < (1000 if key == "n_layer" else 1 << 20):
            raise UsageError(f"{file}: {key} is {size!r}, which is no size of a model")
    shape, inner = ModelShape(*sizes.values()), config.get("n_inner")
    if shape.n_embd % shape.n_head:
        raise UsageError(f"{file}: the width {shape.n_embd} is not a multiple of its heads")
    if inner not in (None, 4 * shape.n_embd):
        raise UsageError(f"{folder}: no GPT-2 as published: n_inner is {inner!r}, not {4 * shape.n_embd}")
    is_untied = not config.get("tie_word_embeddings", True) and not _repeats_embedding(folder / "model.safetensors")
    return structs.replace(shape, options=UNTIED) if is_untied else shape


def _repeats_embedding(file: Path) -> bool:
    """Whether the head in the file of a GPT-2 is a copy of its embedding, as some converters of nanoGPT write it."""
    if not file.is_file():
        return False
    with open_tensors(file) as opened:
        pair = [opened.get_tensor(key) for key in opened.offset_keys() if published_name(key) in (HEAD, "wte.weight")]
    return len(pair) == 2 and torch.equal(pair[0].float(), pair[1].float())


def model_config(shape: ModelShape) -> dict[str, Any]:
    """Return the content of config.json, without the weights' type and the tokens that begin and end a text."""
    if shape.architecture:
        return family_of(shape).config(shape)
    return {
        **{name: _FIXED[name] for name in ("model_type", "activation_function", "layer_norm_epsilon")},
        **dict.fromkeys(("attn_pdrop", "embd_pdrop", "resid_pdrop"), 0.0),
        "architectures": ["GPT2LMHeadModel"],
        "initializer_range": 0.02,
        "n_ctx": shape.block_size,
        "n_embd": shape.n_embd,
        "n_head": shape.n_head,
        "n_layer": shape.n_layer,
        "n_positions": shape.block_size,
        "tie_word_embeddings": not shape.options,
        "vocab_size": shape.vocab_size,
    }
