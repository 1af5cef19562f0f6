"""Read a GPT-2 in Hugging Face's layout, config.json and model.safetensors, from a folder or from the hub."""

import json
import re
import sys
from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file

from fedgpt2.config import PRESETS, Model
from fedgpt2.errors import UsageError
from fedgpt2.model.state import FlatState
from fedgpt2.types import ModelShape

__all__ = ["find_model", "initial_weights", "read_shape", "read_weights", "sized"]

_REPOSITORY = re.compile(r"[\w.-]{1,96}/[\w.-]{1,96}", re.ASCII)
_FILES = ("config.json", "model.safetensors", "vocab.json")
# some frequent tokens of GPT-2's vocabulary; another vocabulary has other numbers for them
_TOKENS: Mapping[str, int] = {"Ġthe": 262, "Ġand": 290, "Ġof": 286, "ing": 278, "<|endoftext|>": 50256}
# settings that change what a GPT-2 computes, with their values in the published models
_FIXED: Mapping[str, object] = {
    "model_type": "gpt2",
    "activation_function": "gelu_new",
    "layer_norm_epsilon": 1e-5,
    "scale_attn_weights": True,
    "scale_attn_by_inverse_layer_idx": False,
    "tie_word_embeddings": True,
    "add_cross_attention": False,
}


def find_model(name: str) -> Path:
    """Return the folder `name`; if there is none, download the Hugging Face repository `name` and return its folder.

    Raises UsageError if there is neither a folder nor a repository with this name.
    """
    folder = Path(name).expanduser()
    if folder.is_dir():
        return folder
    if not _REPOSITORY.fullmatch(name):
        hint = "; the GPT-2 models are openai-community/gpt2, gpt2-medium etc." if name.startswith("gpt2") else ""
        raise UsageError(f"{name}: no such folder, and no OWNER/NAME of the hub{hint}")
    from httpx2 import HTTPError
    from huggingface_hub import snapshot_download
    from huggingface_hub.utils import disable_progress_bars

    try:
        with nullcontext() if sys.stderr.isatty() else disable_progress_bars():
            return Path(snapshot_download(name, allow_patterns=list(_FILES)))
    except (HTTPError, OSError, ValueError) as error:  # those of huggingface_hub are OSError or ValueError
        raise UsageError(
            f"{name}: no such folder, and the hub does not give it: {str(error).splitlines()[0]}"
        ) from error


def read_shape(folder: Path) -> ModelShape:
    """Read the model's shape from config.json. Raises UsageError unless it is a GPT-2 that this package supports."""
    try:
        config = json.loads((folder / "config.json").read_text(encoding="utf-8"))
        different = [name for name, value in _FIXED.items() if config.get(name, value) != value]
        if config.get("model_type") != "gpt2" or different:
            what = different[0] if different else "model_type"
            raise UsageError(f"{folder}: no GPT-2 as published: {what} is {config.get(what)!r}, not {_FIXED[what]!r}")
        size = "x".join(str(config[name]) for name in ("n_layer", "n_head", "n_embd", "n_positions"))
        inner, vocabulary = config.get("n_inner"), config["vocab_size"]
    except FileNotFoundError as error:
        raise UsageError(f"{folder} holds no model: config.json is missing; name another folder") from error
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise UsageError(f"{folder}: config.json cannot be read ({error!r})") from error
    shape = Model(size).shape
    if inner not in (None, 4 * shape.n_embd) or vocabulary < shape.vocab_size:
        raise UsageError(
            f"{folder}: no GPT-2 as published: n_inner {inner}, vocab_size {vocabulary}; "
            f"needed are {4 * shape.n_embd} and at least {shape.vocab_size}"
        )
    _check_tokeniser(folder / "vocab.json")
    return shape


def _check_tokeniser(file: Path) -> None:
    """Raise UsageError if the model's vocabulary is not GPT-2's. If the file is missing, nothing is checked."""
    try:
        found = json.loads(file.read_text(encoding="utf-8")) if file.is_file() else _TOKENS
        different = [token for token, number in _TOKENS.items() if found.get(token) != number]
    except (OSError, ValueError, AttributeError) as error:
        raise UsageError(f"{file}: damaged ({error!r})") from error
    if different:
        raise UsageError(f"{file}: of another tokeniser than GPT-2's, so the model would read other words")


def sized(model: Model) -> Model:
    """Return the settings with the size of the model that `--model.init` names, if any. Raises UsageError. Blocking."""
    if not model.init:
        return model
    shape = read_shape(find_model(model.init))
    named = (name for name, preset in PRESETS.items() if preset == shape)
    size = f"{shape.n_layer}x{shape.n_head}x{shape.n_embd}x{shape.block_size}"
    return replace(model, preset=next(named, size))


def initial_weights(model: Model) -> FlatState | None:
    """Read the weights that `--model.init` names; None if it is not set. Raises UsageError. Blocking."""
    return read_weights(find_model(model.init), model.shape) if model.init else None


def read_weights(folder: Path, shape: ModelShape) -> FlatState:
    """Read the weights as fp32, on the CPU. Embedding rows that only pad the vocabulary are left out.

    Raises UsageError if the file is missing or damaged, or a tensor is missing, has another shape or is not finite.
    """
    file, state = folder / "model.safetensors", FlatState(shape.schema())
    if not file.is_file():
        raise UsageError(
            f"{folder}: no model.safetensors; weights in several files are not read, and other formats are not read "
            "because such files can run programs"
        )
    try:
        tensors = {name.removeprefix("transformer."): value for name, value in load_file(file).items()}
    except (SafetensorError, OSError) as error:
        raise UsageError(f"{file}: damaged or incomplete ({error})") from error
    for name, view in state.views.items():
        value = tensors.get(name)
        if value is None:
            raise UsageError(f"{file}: tensor {name} is missing")
        value = value[: shape.vocab_size] if name == "wte.weight" else value
        if value.shape != view.shape or not value.is_floating_point():
            raise UsageError(f"{file}: {name} is {value.dtype} {tuple(value.shape)}, not {tuple(view.shape)}")
        view.copy_(value)
    if not torch.isfinite(state.flat).all():
        raise UsageError(f"{file}: holds NaN or Inf")
    return state
