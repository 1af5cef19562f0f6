"""Read a model with its tokeniser from a folder that transformers wrote."""

import logging
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import msgspec

from fedgpt2.chat.template import ChatTemplate
from fedgpt2.config.model import Lora, Model, preset_of
from fedgpt2.errors import SetupError, UsageError
from fedgpt2.model.hardware import physical_memory
from fedgpt2.model.state import FlatState
from fedgpt2.model.tokenizer.base import Tokenizer
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.pretrained.chat_template import read_template
from fedgpt2.pretrained.config import read_config, stated_shape
from fedgpt2.pretrained.download import find_model
from fedgpt2.pretrained.extras import Extras, read_extras
from fedgpt2.pretrained.tokenizer import read_tokenizer
from fedgpt2.pretrained.tokenizer_files import FOREIGN, has_vocabulary
from fedgpt2.pretrained.weights import read_weights, weight_files
from fedgpt2.settings import path_of
from fedgpt2.storage.bases import register
from fedgpt2.types import MOST_NEW_TOKENS, Adapters, ModelShape

__all__ = ["initial_extras", "initial_template", "initial_tokenizer", "initial_weights", "sized", "with_base"]

_LOGGER = logging.getLogger(__name__)
_PADDING = 64  # trainers pad the embedding to a multiple of this many rows, for speed
_NO_LORA = Lora()


def sized(model: Model, lora: Lora = _NO_LORA) -> Model:
    """Return the settings with the size and the added tokens of the model that `model.origin` names, if any.

    `config` stays set only if the run takes its tokeniser from there. No weights are downloaded. Raises UsageError
    unless the model can be built and has a usable tokeniser, and SetupError if it needs a missing package. Blocking.
    With `lora`, the shape has adapters; `with_base` adds the digest of their base.
    """
    _check_lora(model, lora)
    if not model.origin:
        return model
    folder = _described_in(model)
    config = read_config(folder, _config_name(model))
    stored = stated_shape(folder, config, _config_name(model))
    has_tokenizer = has_vocabulary(folder) or any((folder / name).is_file() for name in FOREIGN)
    if model.config and (model.vocabulary or not has_tokenizer):
        return replace(model, preset=preset_of(stored), config="")
    if stored.architecture and not has_tokenizer:
        raise UsageError(f"{folder} has no tokenizer.json; save the model's tokeniser there with save_pretrained")
    tokenizer, roles = read_tokenizer(folder, config.get("eos_token_id"))
    size = _vocabulary_size(folder, stored, tokenizer)
    shape = msgspec.structs.replace(stored, vocab_size=size)
    if lora.rank:
        tokens = _new_tokens(folder, stored, tokenizer, lora)
        adapters = Adapters(lora.rank, bits=4 if lora.bits == 4 else 16, tokens=tokens)
        shape = msgspec.structs.replace(shape, lora=adapters)
    return replace(model, preset=preset_of(shape), added_tokens=tokenizer.added, token_roles=roles)


def with_base(model: Model, progress: Callable[[float], None] | None = None) -> Model:
    """Fetch the base of new adapters, and return the settings with its digest. Raises UsageError. Blocking."""
    shape = model.shape
    if not shape.lora or shape.lora.base:
        return model
    folder = find_model(model.init, progress=progress)
    digest = register([folder / name for name in weight_files(folder, read_config(folder))])
    adapters = msgspec.structs.replace(shape.lora, base=digest)
    return replace(model, preset=preset_of(msgspec.structs.replace(shape, lora=adapters)))


def _check_lora(model: Model, lora: Lora) -> None:
    """Raise UsageError if settings of adapters would have no effect."""
    if lora == _NO_LORA or model.shape.lora:  # a resumed run has its adapters
        return
    if not lora.rank:
        raise UsageError("--lora.bits and --lora.embeddings are for adapters: add --lora.rank 16")
    if not model.init:
        raise UsageError("--lora.rank adapts a trained model: name one with --model.init")


def _new_tokens(folder: Path, stored: ModelShape, tokenizer: Tokenizer, lora: Lora) -> tuple[int, ...]:
    """Return the ids of the tokens whose embeddings are trained beside adapters. Raises UsageError if too many.

    A base model often has rows for the special tokens of its template, but has never seen them. With these rows frozen,
    it could not learn to end an answer. Only the weights would tell, so all such tokens count.
    """
    tokens = set(range(stored.vocab_size, tokenizer.size))
    if lora.embeddings == "template" and (template := read_template(folder)):
        listed = {token.content: token.id for token in tokenizer.added}
        added = tokenizer.added_ids if isinstance(tokenizer, CustomTokenizer) else listed
        by_variable = {text for variable, text in template.tokens if variable in template.source}
        # some tokenisers also add runs of white space, which every template has
        written = {text for text in added if text.strip() and text in template.source}
        tokens.update(added[text] for text in added.keys() & (written | by_variable))
    if len(tokens) > MOST_NEW_TOKENS:
        raise UsageError(
            f"{folder} has {len(tokens):,} new tokens, and adapters can train at most {MOST_NEW_TOKENS}: "
            "add fewer, or leave out --lora.rank"
        )
    return tuple(sorted(tokens))


def initial_tokenizer(model: Model) -> Tokenizer:
    """Read the tokeniser of the model that `model.origin` names. Raises UsageError. Blocking."""
    folder = _described_in(model)
    return read_tokenizer(folder, read_config(folder, _config_name(model)).get("eos_token_id"))[0]


def initial_template(model: Model) -> ChatTemplate | None:
    """Read the chat template of the model that `model.origin` names, if it has one. Raises UsageError. Blocking."""
    return read_template(_described_in(model))


def initial_extras(model: Model) -> Extras:
    """Read the generation settings and further files of `model.origin`. Raises UsageError. Blocking."""
    return read_extras(_described_in(model))


def _described_in(model: Model) -> Path:
    """Return the folder with the configuration and the tokeniser of `model.origin`."""
    if model.config and (file := path_of("--model.config", model.config)).is_file():
        return file.parent
    return find_model(model.origin, with_weights=False)


def _config_name(model: Model) -> str:
    is_file = model.config and path_of("--model.config", model.config).is_file()
    return Path(model.config).name if is_file else "config.json"


def _vocabulary_size(folder: Path, stored: ModelShape, tokenizer: Tokenizer) -> int:
    """Return the size of the vocabulary of a model that was saved with the shape `stored`. Raises UsageError.

    With GPT-2's tokeniser, rows that only pad a GPT-2's embedding are left out, such as 50,304 for 50,257 tokens. In a
    folder without a tokeniser, further rows count as padding only if their total is a multiple of 64.
    """
    rows, tokens = stored.vocab_size, tokenizer.size
    if rows < tokenizer.size_without_added:
        whose = "the tokeniser there" if has_vocabulary(folder) else "GPT-2's tokeniser"
        raise UsageError(f"{folder}: vocab_size is {rows:,}, {whose} has {tokens:,} tokens; save the model's own there")
    if rows < tokens:
        _LOGGER.warning("%s: %d added tokens have no embedding; they start from the mean one", folder, tokens - rows)
    if isinstance(tokenizer, CustomTokenizer) or stored.architecture:
        return max(rows, tokens)  # spare rows take part in the softmax, as in transformers
    if rows <= tokens or has_vocabulary(folder) or rows % _PADDING == 0:
        return tokens
    _LOGGER.warning(
        "%s: has %d added tokens but no tokeniser, so they are kept but not found in text; save the tokeniser there",
        folder,
        rows - tokens,
    )
    return rows


def initial_weights(model: Model, progress: Callable[[float], None] | None = None) -> FlatState | None:
    """Read the weights that `--model.init` names, for settings from `sized`; None if it is not set.

    `progress` gets the share of a download that is done, as in `find_model`.
    Raises UsageError, and SetupError before any download if they do not fit into memory. Blocking.
    """
    if not model.init or model.shape.lora:  # new adapters are drawn from the seed
        return None
    needed, memory = 4 * model.shape.spec().parameters, physical_memory()
    if needed > memory:
        raise SetupError(
            f"the weights of {model.init} need {needed / 1e9:,.1f} GB of memory, "
            f"this machine has {memory / 1e9:,.1f} GB: use a machine with more, or a smaller model"
        )
    folder = find_model(model.init, progress=progress)
    config = read_config(folder)
    stored = stated_shape(folder, config)
    if msgspec.structs.replace(stored, vocab_size=model.shape.vocab_size) != model.shape:
        raise UsageError(f"{model.init} has the size {preset_of(stored)}, not {model.preset}")
    return read_weights(folder, config, stored, model.shape)
