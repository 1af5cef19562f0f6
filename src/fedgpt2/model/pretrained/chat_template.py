"""The chat template in a model's folder."""

from datetime import date
from pathlib import Path

from msgspec import Struct

from fedgpt2.errors import UsageError
from fedgpt2.model.chat.template import MOST_BYTES, PLAIN, ChatTemplate
from fedgpt2.model.pretrained.json_files import read_json, read_text
from fedgpt2.model.pretrained.tokenizer_files import read_roles
from fedgpt2.model.tokenizer import ref
from fedgpt2.model.tokenizer.base import END_OF_TEXT
from fedgpt2.system.storage.files import disk_errors, write_durably

__all__ = ["TEMPLATE_FILE", "read_template", "write_template"]

TEMPLATE_FILE = "chat_template.jinja"


class _Named(Struct):
    name: str
    template: str


class _Config(Struct):
    """tokenizer_config.json, where transformers 4 kept the template."""

    chat_template: str | list[_Named] | None = None
    tokenizer_class: str | None = None


def read_template(folder: Path) -> ChatTemplate | None:
    """Return the template that transformers would apply; None if there is none or an empty one. Raises UsageError."""
    config = read_json(folder / "tokenizer_config.json", _Config, ref.MOST_BYTES) or _Config()
    source = read_text(folder / TEMPLATE_FILE, MOST_BYTES)
    if source is None:
        source = _default(config.chat_template)
    if not source.strip():
        return None
    if source == PLAIN.source:  # an export's; with tokens, it would count as a model's own
        return PLAIN
    if len(source) > MOST_BYTES or not _is_text(source):
        raise UsageError(f"{folder / 'tokenizer_config.json'}: chat_template is too long or no text; remove it")
    tokens = dict(read_roles(folder))
    if (config.tokenizer_class or "GPT2").startswith("GPT2"):  # the defaults of that class
        tokens = dict.fromkeys(("bos_token", "eos_token", "unk_token"), END_OF_TEXT) | tokens
    day = date.today().isoformat() if "strftime_now" in source else ""
    return ChatTemplate(source.replace("\r\n", "\n"), tuple(sorted(tokens.items())), day)


def _default(stated: str | list[_Named] | None) -> str:
    if isinstance(stated, list):
        return next((each.template for each in stated if each.name == "default"), "")
    return stated or ""


def _is_text(source: str) -> bool:
    """Whether it can be written as UTF-8; JSON may state lone surrogates."""
    return source.encode(errors="replace").decode() == source


def write_template(folder: Path, template: ChatTemplate | None) -> None:
    """Write a model's template, or remove that of an earlier export. Raises DiskFullError or RunDirectoryError."""
    if template is None:
        with disk_errors(folder):
            (folder / TEMPLATE_FILE).unlink(missing_ok=True)
    else:
        write_durably(folder / TEMPLATE_FILE, template.source.encode())
