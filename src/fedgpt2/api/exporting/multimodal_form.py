"""The form of an export whose model also reads images or sound: the whole model, or only its text model.

A class of transformers that is given the other form raises no error, but leaves its weights random. So a run's
exports never change their form unless the user asks for it, and code that has opened one export opens the next.
"""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from fedgpt2.api.runs import StoredRun
from fedgpt2.errors import UsageError
from fedgpt2.model.pretrained.adapter_config import is_adapter
from fedgpt2.model.pretrained.adapter_weights import adapter_form
from fedgpt2.model.pretrained.config import model_config
from fedgpt2.model.pretrained.json_files import read_json
from fedgpt2.model.pretrained.published_form import auto_class, is_wrapper


def usual_form(run: StoredRun, earlier: Iterable[Path], *, adapter: bool) -> str:
    """Return what the form "auto" means for a run. `earlier`: folders that may hold its exports; the first counts."""
    for folder in earlier:
        if is_adapter(folder) == adapter and (form := form_of(folder, run)):
            return form
    return "auto"


def form_of(folder: Path, run: StoredRun) -> str | None:
    """Return the form of the export in `folder`; None unless that is an intact export of `run`."""
    with suppress(UsageError):  # a damaged export is written anew
        facts = read_json(folder / "run.json", dict[str, Any]) or {}
        if facts.get("run_id") != run.facts.get("run_id"):
            return None
        if is_adapter(folder):
            return adapter_form(folder)
        if config := read_json(folder / "config.json", dict[str, Any]):
            return "published" if is_wrapper(run.shape, config) else "text"
    return None


def serving_advice(folder: Path, run: StoredRun) -> str:
    """Return a remark to append to the line about an adapter of `run` that servers cannot use; else ""."""
    if not is_adapter(folder):
        return ""
    kind = model_config(run.shape.without_lora())["model_type"]
    if kind == "gpt2":
        return "; vLLM and llama.cpp cannot use an adapter for GPT-2, so leave out --adapter for them"
    if kind == "ministral3":
        return "; llama.cpp cannot convert an adapter for Ministral 3, so leave out --adapter for it"
    if kind == "qwen3_5_text" and adapter_form(folder) == "text":
        return "; vLLM ignores the text form of an adapter on the published model, which needs --form published"
    return ""


def has_form(folder: Path, run: StoredRun, form: str) -> bool:
    """Whether the export of `run` in `folder` has a form that the user asks for; with "auto", any will do."""
    return form == "auto" or form == form_of(folder, run)


def misreading(folder: Path, flags: str = "--form text") -> str:
    """Return a remark to append to the line about an export if its text model's class would misread it; else "".

    `flags`: those with which the same command writes the text model.
    """
    config = read_json(folder / "config.json", dict[str, Any]) or {}
    text = config.get("text_config") or {}
    text_class = auto_class(text) if "model_type" in text else None
    if text_class is None or text_class == auto_class(config):
        return ""
    whole_class = (config.get("architectures") or ["AutoModelForMultimodalLM"])[0]
    return f"; open it with {whole_class}, or add {flags} for {text_class}, which would misread it"
