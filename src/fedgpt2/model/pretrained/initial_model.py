"""Read the model that `--model.init` or `--model.config` names, from a folder that transformers or peft wrote."""

import logging
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple, TypeVar

import msgspec

from fedgpt2.config import SimulationConfig, ValidatorConfig
from fedgpt2.config.model import Lora, Model, preset_of
from fedgpt2.errors import SetupError, UsageError
from fedgpt2.model.chat.template import ChatTemplate
from fedgpt2.model.device.host_limits import physical_memory
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.lora.adapters import adapters_of
from fedgpt2.model.pretrained.adapter_base import base_of
from fedgpt2.model.pretrained.adapter_config import ADAPTER_CONFIG, MERGE, is_adapter, read_adapter_config
from fedgpt2.model.pretrained.adapter_weights import merged_tensors, read_adapter, trained_on
from fedgpt2.model.pretrained.chat_template import read_template
from fedgpt2.model.pretrained.config import read_config, stated_shape
from fedgpt2.model.pretrained.download import find_model
from fedgpt2.model.pretrained.extras import Extras, read_extras
from fedgpt2.model.pretrained.generation_config import end_tokens, known_settings
from fedgpt2.model.pretrained.new_tokens import knows_template, stated_tokens
from fedgpt2.model.pretrained.tokenizer import read_tokenizer
from fedgpt2.model.pretrained.tokenizer_files import FOREIGN, has_vocabulary
from fedgpt2.model.pretrained.weight_files import read_weights, weight_files
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.setting_fields import Auto, path_of
from fedgpt2.system.storage.bases import register
from fedgpt2.types import MOST_NEW_TOKENS, Adapters, ModelShape

_LOGGER = logging.getLogger(__name__)
_PADDING = 64  # trainers pad the embedding to a multiple of this many rows, for speed
_NO_LORA = Lora()
C = TypeVar("C", ValidatorConfig, SimulationConfig)


class _Folders(NamedTuple):
    """Where the parts of a model are. They differ only for an adapter."""

    base: Path  # with config.json
    tokenizer: Path
    adapter: Path | None = None


def sized(model: Model, lora: Lora = _NO_LORA) -> Model:
    """Return the settings with the size and the added tokens of the model that `model.origin` names, if any.

    `config` stays set only if the run takes its tokeniser from there. No weights are downloaded. Raises UsageError
    unless the model can be built and has a usable tokeniser, and SetupError if it needs a missing package. Blocking.
    With `lora`, the shape has adapters; `with_base` adds the digest of their base.
    """
    return _sized(model, lora)[0]


def with_size(config: C) -> C:
    """Do as `sized` with a program's settings, and decide those of adapters that were left to the model."""
    model, lora = _sized(config.model, config.lora)
    return replace(config, model=model, lora=lora)


def _sized(model: Model, lora: Lora) -> tuple[Model, Lora]:
    _check_lora(model, lora)
    if not model.origin:
        return model, lora
    base, folder, adapter = _described_in(model)
    config = read_config(base, _config_name(model))
    stored = stated_shape(base, config, _config_name(model))
    has_tokenizer = has_vocabulary(folder) or any((folder / name).is_file() for name in FOREIGN)
    if model.config and (model.vocabulary or not has_tokenizer):
        return replace(model, preset=preset_of(stored), config=""), lora
    if stored.architecture and not has_tokenizer:
        raise UsageError(f"{folder} has no tokenizer.json; save the model's tokeniser there with save_pretrained")
    tokenizer, roles = read_tokenizer(folder, config.get("eos_token_id"))
    size = _vocabulary_size(folder, stored, tokenizer)
    shape = msgspec.structs.replace(stored, vocab_size=size)
    if lora.rank:
        if isinstance(lora.embeddings, Auto):
            ends = end_tokens(stored, tokenizer, roles, known_settings(read_extras(base).generation))
            lora = replace(lora, embeddings="missing" if knows_template(folder, tokenizer, ends) else "template")
        tokens = stated_tokens(folder, stored.vocab_size, tokenizer, lora.embeddings)
        if adapter and isinstance(lora.bits, Auto):
            lora = replace(lora, bits=trained_on(adapter).bits)
        if adapter:
            tokens = _continuing(adapter, lora.rank, tokens)
        adapters = Adapters(lora.rank, bits=4 if lora.bits == 4 else 16, tokens=tokens)
        shape = msgspec.structs.replace(shape, lora=adapters)
        adapters_of(shape)  # raises if they do not suit the model
    return replace(model, preset=preset_of(shape), added_tokens=tokenizer.added, token_roles=roles), lora


def with_base(model: Model, progress: Callable[[float], None] | None = None) -> Model:
    """Fetch the base of new adapters, and return the settings with its digest. Raises UsageError. Blocking."""
    shape = model.shape
    if not shape.lora or shape.lora.base:
        return model
    folder = find_model(model.init, progress=progress)
    digest = _base_digest(folder, progress) if is_adapter(folder) else _registered(folder)
    adapters = msgspec.structs.replace(shape.lora, base=digest)
    return replace(model, preset=preset_of(msgspec.structs.replace(shape, lora=adapters)))


def stated_lora(name: str) -> Lora:
    """Return the settings with which the adapter `name` was trained; the default for a whole model. Blocking."""
    folder = find_model(name, with_weights=False)
    if not is_adapter(folder):
        return _NO_LORA
    rank = read_adapter_config(folder).largest_rank
    return Lora(rank, trained_on(find_model(name)).bits, embeddings="missing")


def _registered(folder: Path) -> str:
    return register([folder / name for name in weight_files(folder, read_config(folder))])


def _base_digest(adapter: Path, progress: Callable[[float], None] | None) -> str:
    """Fetch the base of an adapter. Raises UsageError if the adapter notes that it was trained on another."""
    noted = trained_on(adapter).digest
    folder = base_of(adapter, with_weights=True, progress=progress)
    digest = _registered(folder)
    if noted not in ("", digest):
        raise UsageError(
            f"{adapter} was trained on other weights than those in {folder}; "
            f"set base_model_name_or_path in its {ADAPTER_CONFIG} to an exact copy of its base"
        )
    return digest


def _continuing(adapter: Path, rank: int, tokens: tuple[int, ...]) -> tuple[int, ...]:
    """Add the tokens of an adapter from which a run goes on. Raises UsageError if `rank` cannot hold it."""
    config = read_adapter_config(adapter)
    if rank < config.largest_rank:
        raise UsageError(f"--lora.rank {rank}: the adapter {adapter} needs at least {config.largest_rank}")
    together = config.tokens.union(tokens)
    if len(together) > MOST_NEW_TOKENS:
        raise UsageError(f"{adapter} trains more than {MOST_NEW_TOKENS} tokens; {MERGE}")
    return tuple(sorted(together))


def _check_lora(model: Model, lora: Lora) -> None:
    """Raise UsageError if settings of adapters would have no effect."""
    if lora == _NO_LORA or model.shape.lora:  # a resumed run has its adapters
        return
    if not lora.rank:
        raise UsageError("--lora.bits and --lora.embeddings are for adapters: add --lora.rank 16")
    if not model.init:
        raise UsageError("--lora.rank adapts a trained model: name one with --model.init")


def initial_tokenizer(model: Model) -> Tokenizer:
    """Read the tokeniser of the model that `model.origin` names. Raises UsageError. Blocking."""
    folders = _described_in(model)
    return read_tokenizer(folders.tokenizer, read_config(folders.base, _config_name(model)).get("eos_token_id"))[0]


def initial_template(model: Model) -> ChatTemplate | None:
    """Read the chat template of the model that `model.origin` names, if it has one. Raises UsageError. Blocking."""
    folders = _described_in(model)
    return (folders.adapter and read_template(folders.adapter)) or read_template(folders.base)


def initial_extras(model: Model) -> Extras:
    """Read the generation settings and further files of `model.origin`. Raises UsageError. Blocking."""
    folders = _described_in(model)
    extras = read_extras(folders.tokenizer)
    if not model.init:  # a model from random weights has no original
        return msgspec.structs.replace(extras, config={})
    if not folders.adapter:
        return extras
    base = read_extras(folders.base)
    has_generation = (folders.adapter / "generation_config.json").is_file()
    return msgspec.structs.replace(
        extras,
        generation=extras.generation if has_generation else base.generation,
        config=base.config,
        processor_files=base.processor_files,
        processor_settings=base.processor_settings,
    )


def _described_in(model: Model) -> _Folders:
    """Return the folders with the configuration and the tokeniser of `model.origin`."""
    if model.config and (file := path_of("--model.config", model.config)).is_file():
        return _Folders(file.parent, file.parent)
    folder = find_model(model.origin, with_weights=False)
    if not is_adapter(folder):
        return _Folders(folder, folder)
    base = base_of(folder, with_weights=False)
    return _Folders(base, folder if has_vocabulary(folder) else base, folder)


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

    An adapter is merged into its base, unless the settings have adapters: these then go on from it.
    `progress` gets the share of a download that is done, as in `find_model`.
    Raises UsageError, and SetupError before any download if they do not fit into memory. Blocking.
    """
    if not model.init:
        return None
    if model.shape.lora:
        if not is_adapter(find_model(model.init, with_weights=False)):
            return None  # new adapters are drawn from the seed
        folder = find_model(model.init, progress=progress)
        return read_adapter(folder, read_adapter_config(folder), model.shape)
    needed, memory = 4 * model.shape.spec().parameters, physical_memory()
    if needed > memory:
        raise SetupError(
            f"the weights of {model.init} need {needed / 1e9:,.1f} GB of memory, "
            f"this machine has {memory / 1e9:,.1f} GB: use a machine with more, or a smaller model"
        )
    folder = find_model(model.init, progress=progress)
    if is_adapter(folder):
        return _merged(model, folder, progress)
    config = read_config(folder)
    stored = stated_shape(folder, config)
    if msgspec.structs.replace(stored, vocab_size=model.shape.vocab_size) != model.shape:
        raise UsageError(f"{model.init} has the size {preset_of(stored)}, not {model.preset}")
    return read_weights(folder, config, stored, model.shape)


def _merged(model: Model, adapter: Path, progress: Callable[[float], None] | None) -> FlatState:
    lora = stated_lora(model.init)
    config = read_adapter_config(adapter)
    advice = f"--lora.rank {lora.rank} trains only the adapter" if config.is_plain else "--lora.rank trains a new one"
    _LOGGER.warning("%s is merged into its base, and all weights are trained; %s", model.init, advice)
    shape = with_base(sized(model, lora), progress).shape
    tensors = merged_tensors(shape, read_adapter(adapter, config, shape))
    state = FlatState(model.shape.schema())
    for view, values in zip(state.views.values(), tensors, strict=True):
        view.copy_(values)
    return state
