"""The chat template of a run: which one it gets, and its file in the run directory."""

from pathlib import Path

import msgspec

from fedgpt2.config import Model, ValidatorConfig, path_of
from fedgpt2.data.manifest import read_manifest
from fedgpt2.errors import RunDirectoryError
from fedgpt2.model.chat.template import PLAIN, ChatTemplate, plain_template
from fedgpt2.model.tokenizer.base import Tokenizer
from fedgpt2.system.storage.files import disk_errors, write_durably
from fedgpt2.validator.run.settings import has_checkpoint
from fedgpt2.validator.run.tokenizer import stored_tokenizer

__all__ = ["new_template", "run_template", "store_template", "stored_template", "with_end_token"]

_FILE = "chat_template.json"


def run_template(config: ValidatorConfig) -> ChatTemplate:
    """Return the template with which the run in `--run.dir` began, or that of a new run.

    Blocking. Raises RunDirectoryError, or UsageError for the files of `--model.init`.
    """
    path = path_of("--run.dir", config.run.dir)
    with disk_errors(path):
        begun = has_checkpoint(path)
    if not begun:
        return new_template(config.model)
    template = stored_template(path) or PLAIN
    return template if _has_end(template) else with_end_token(template, stored_tokenizer(path, config.model))


def new_template(model: Model) -> ChatTemplate:
    """Return the template of `model.origin`, or the plain one. Blocking. Raises UsageError."""
    if not model.origin:
        return plain_template()
    from fedgpt2.model.pretrained import folder  # imports torch, which `fedgpt2 data` seldom needs

    template = folder.initial_template(model) or PLAIN
    if not _has_end(template):
        template = with_end_token(template, folder.initial_tokenizer(model))
    return template.marked()


def _has_end(template: ChatTemplate) -> bool:
    return "eos_token" in dict(template.tokens)


def with_end_token(template: ChatTemplate, tokenizer: Tokenizer) -> ChatTemplate:
    """Return a model's template as whole conversations need it; for `PLAIN`, the plain one whose answers end."""
    if _has_end(template):
        return template
    end = tokenizer.decode([tokenizer.end_of_text]).decode(errors="replace")
    if template != PLAIN:  # only config.json names the token, which an answer may need
        return msgspec.structs.replace(template, tokens=(*template.tokens, ("eos_token", end)))
    begin = b"" if tokenizer.begin is None else tokenizer.decode([tokenizer.begin])
    return plain_template(end, begin.decode(errors="replace"))


def store_template(path: Path, template: ChatTemplate) -> None:
    """Write the template into a run directory. Raises DiskFullError or RunDirectoryError."""
    write_durably(path / _FILE, msgspec.json.format(msgspec.json.encode(template), indent=2) + b"\n")


def stored_template(path: Path) -> ChatTemplate | None:
    """Return the template of the run in `path`; None if it has none.

    A follower's has only that of its manifest, if the text has conversations. Raises RunDirectoryError.
    """
    file = path / _FILE
    try:
        with disk_errors(file):
            if file.exists():
                return msgspec.json.decode(file.read_bytes(), type=ChatTemplate)
    except (msgspec.DecodeError, UnicodeError) as error:
        raise RunDirectoryError(f"{file} is damaged: {error}; restore it from a backup of the run") from error
    manifest = read_manifest(path)
    return manifest.template if manifest else None
