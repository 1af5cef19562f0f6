"""Write a model's folder, so that transformers, Ollama and llama.cpp prompt and stop it as `fedgpt2 sample` does."""

import json
import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from fedgpt2.config.model import Model
from fedgpt2.errors import ChatTemplateError, UsageError
from fedgpt2.model.chat.stops import end_of_turn
from fedgpt2.model.families.spec import is_of_library
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.pretrained.adapter_config import ADAPTER_CONFIG, ADAPTER_WEIGHTS
from fedgpt2.model.pretrained.adapter_weights import adapter_files, merged
from fedgpt2.model.pretrained.bases.safekeeping import set_aside
from fedgpt2.model.pretrained.chat_template import joined, with_defaults, write_sources
from fedgpt2.model.pretrained.config import model_config
from fedgpt2.model.pretrained.extras import SITES_FILE, SYSTEM_FILE, VARIABLES_FILE, Usage
from fedgpt2.model.pretrained.generation_config import end_tokens, known_settings
from fedgpt2.model.pretrained.json_files import to_json
from fedgpt2.model.pretrained.published_form import Original, as_published
from fedgpt2.model.pretrained.tokenizer import added_ids, role_ids, stated_roles, tokenizer_files
from fedgpt2.model.pretrained.tokenizer_files import FILES, FOREIGN
from fedgpt2.model.pretrained.weight_files import DTYPES, SINGLE, LazyTensor, write_tensors
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.system.storage.files import disk_errors, write_durably
from fedgpt2.types import ModelShape

_LOGGER = logging.getLogger(__name__)
_SMALL_CONTEXT = 512  # tokens; without `max_length`, `pipeline` adds 256 to a prompt, also beyond a GPT-2's context


def check_exportable(shape: ModelShape) -> None:
    """Raise UsageError unless transformers has a class for a model of this `shape`."""
    if shape.architecture and not is_of_library(shape):
        raise UsageError(f"only a model of transformers can be exported, and this one is a {shape.architecture}")


def write_model(
    folder: Path,
    model: Model,
    tokenizer: Tokenizer,
    weights: FlatState,
    usage: Usage | None = None,
    dtype: str = "fp32",
    *,
    adapter: bool = False,
    base: Path | None = None,
    original: Original | None = None,
    form: str = "auto",
) -> None:
    """Write weights, configuration, tokeniser and chat template. `dtype` is a key of `DTYPES`. Blocking.

    Adapters are merged into their base; with `adapter`, they are written alone, as peft reads them.
    They then name the folder `base`, if that has a copy of theirs, and serve the classes of `form`.
    Whole weights take the form of `original`; without one, they are the text model.
    No other code may write a model's folder: it may be the base of adapters, which this function sets aside first.
    Raises DiskFullError or RunDirectoryError, and UsageError for an architecture that is not of transformers.
    """
    shape = model.shape.without_lora()
    check_exportable(shape)
    usage = usage or Usage()
    files, templates = _files_beside_weights(model, tokenizer, usage, dtype, original)
    if usage.sites_manifest:
        files[SITES_FILE] = usage.sites_manifest.encode()
    if adapter:
        del files["config.json"]  # with it, transformers would look for whole weights
        files |= adapter_files(model.shape, weights, DTYPES[dtype], base, form)
    if adapter and model.shape.lora and model.shape.lora.tokens:
        _LOGGER.warning("the adapter trains new tokens, so give vLLM and llama.cpp the merged model instead")

    set_aside(folder)
    with disk_errors(folder):
        folder.mkdir(parents=True, exist_ok=True)
        if not adapter:
            write_tensors(folder, _tensors(model.shape, weights, original), dtype)
        # an earlier export may have been of the other kind, or have had another tokeniser
        other_kind = (SINGLE, "config.json") if adapter else (ADAPTER_WEIGHTS, ADAPTER_CONFIG)
        for name in {*other_kind, *FILES, *FOREIGN, SITES_FILE, SYSTEM_FILE, VARIABLES_FILE} - files.keys():
            (folder / name).unlink(missing_ok=True)
    for name, content in files.items():
        write_durably(folder / name, content)
    write_sources(folder, templates)


def with_end_of_turn(usage: Usage, tokenizer: Tokenizer) -> Usage:
    """Run the template to find `end_of_turn`. `write_model` cannot, because miners call it and run no template."""
    if usage.template is None or usage.template.built_in:
        return usage
    try:
        return msgspec.structs.replace(usage, end_of_turn=end_of_turn(usage.template, added_ids(tokenizer)))
    except ChatTemplateError as error:  # a run on plain text has never needed its template
        _LOGGER.warning("the export may not stop at the end of a turn: %s", error)
        return usage


def _tensors(shape: ModelShape, weights: FlatState, original: Original | None) -> dict[str, LazyTensor]:
    """Return the content of model.safetensors."""
    if shape.lora:
        trained = merged(shape, weights)
    else:
        trained = {name: LazyTensor(tuple(view.shape), view.detach) for name, view in weights.views.items()}
    if original and original.stored:
        return as_published(shape.without_lora(), original.stored, trained)
    published = shape.without_lora().spec().published
    return {published.get(name, name): tensor for name, tensor in trained.items()}


def _files_beside_weights(
    model: Model, tokenizer: Tokenizer, usage: Usage, dtype: str, original: Original | None
) -> tuple[dict[str, bytes], dict[str, str]]:
    """Return the files of configuration, tokeniser and processor, and the chat templates, all by name."""
    shape = model.shape.without_lora()
    extras = usage.extras
    roles = stated_roles(tokenizer, model.token_roles)
    ends = end_tokens(shape, tokenizer, model.token_roles, known_settings(extras.generation))
    added = added_ids(tokenizer)
    if usage.end_of_turn and usage.end_of_turn in added:
        ends = list(dict.fromkeys([*ends, added[usage.end_of_turn]]))
        if usage.learnt_template:  # llama.cpp reads no list of end tokens, only the tokeniser's one
            roles["eos_token"] = usage.end_of_turn

    named = tuple(roles.items())
    templates = _templates(usage, roles)
    config, generation = _configs(model, role_ids(tokenizer, named), ends, extras.generation, dtype)
    settings: list[tuple[str, object]] = [*extras.tokenizer_settings.items()]
    files: dict[str, bytes] = dict(extras.files.items())
    if original:
        has_new_end = roles != stated_roles(tokenizer, model.token_roles)
        ending = {"eos_token_id": config["eos_token_id"]} if has_new_end else {}
        config = original.config_for(shape, config["dtype"]) | ending
        settings += extras.processor_settings.items()
        files |= extras.processor_files.items()
    if templates:  # Ollama reads it only there
        settings.append(("chat_template", templates["default"]))

    texts = tokenizer_files(shape.block_size, tokenizer, named, settings)
    texts |= {"config.json": to_json(config), "generation_config.json": to_json(generation)}
    if templates and "chat_template.json" in files:  # a processor prefers it to all others
        texts["chat_template.json"] = to_json({"chat_template": templates["default"]})
    if extras.variables:
        texts[VARIABLES_FILE] = to_json(extras.variables)
    if extras.system:
        texts[SYSTEM_FILE] = extras.system
    return files | {name: text.encode() for name, text in texts.items()}, templates


def _configs(
    model: Model, roles: Mapping[str, int], ends: list[int], generation: Mapping[str, object], dtype: str
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the text model's config.json, and generation_config.json. `roles`: the id of "pad_token" and the like."""
    shape = model.shape
    end = roles.get("eos_token", ends[0])
    ids = {"bos_token_id": roles.get("bos_token", end), "eos_token_id": ends if len(ends) > 1 else ends[0]}
    config = model_config(shape) | ids | {"dtype": str(DTYPES[dtype]).removeprefix("torch.")}
    defaults = ids | {"pad_token_id": roles.get("pad_token", end)}
    if not shape.architecture:
        config |= {f"{role}_id": roles[role] for role in ("eos_token", "pad_token") if role in roles}
        if shape.block_size <= _SMALL_CONTEXT:
            defaults["max_length"] = shape.block_size

    kept = dict(generation)
    for name in ("bos_token_id", "pad_token_id"):
        if not isinstance(token := kept.get(name), int) or not 0 <= token < shape.vocab_size:
            kept.pop(name, None)  # such as GPT-2's 50256, beside a smaller vocabulary
    if kept.get("eos_token_id") != ends:
        kept.pop("eos_token_id", None)
    return config, defaults | kept


def _templates(usage: Usage, roles: Mapping[str, str]) -> dict[str, str]:
    """Return templates by name that write the same text as in training, although the tokens now have these `roles`."""
    if usage.template is None:
        return {}
    sources = usage.extras.templates
    if "default" not in sources or joined(sources) != usage.template.source:
        sources = {"default": usage.template.source}
    trained = dict(usage.template.tokens)
    changed = [role for role, token in roles.items() if role in usage.template.source and token != trained.get(role)]
    lines = [f"{{% set {role} = {json.dumps(trained.get(role, ''), ensure_ascii=False)} %}}\n" for role in changed]
    system, variables = usage.extras.system, usage.extras.variables
    return {name: with_defaults("".join(lines) + source, system, variables) for name, source in sources.items()}
