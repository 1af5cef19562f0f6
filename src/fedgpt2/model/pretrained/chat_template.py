"""Read and write the chat template of a model's folder."""

import json
import re
from collections.abc import Mapping
from datetime import date
from pathlib import Path
from typing import Any

from msgspec import Struct

from fedgpt2.errors import UsageError
from fedgpt2.model.chat.template import MOST_BYTES, PLAIN, ChatTemplate
from fedgpt2.model.pretrained.json_files import read_json, read_text
from fedgpt2.model.pretrained.tokenizer_files import read_roles
from fedgpt2.model.tokenizer import ref
from fedgpt2.model.tokenizer.interface import END_OF_TEXT
from fedgpt2.system.storage.files import disk_errors, write_durably

TEMPLATE_FILE = "chat_template.jinja"
_NAMED = "additional_chat_templates"  # a folder
_OF_PROCESSOR = ("chat_template.json", "processor_config.json")
TEMPLATE_FILES = (TEMPLATE_FILE, f"{_NAMED}/*.jinja", *_OF_PROCESSOR)
_NAME = re.compile(r"[\w-]{1,80}", re.ASCII)
_BEGIN_DEFAULTS = "{#- The model was trained with these defaults. #}"
_END_DEFAULTS = "{#- End of the defaults. #}"
_DEFAULTS = re.compile(rf"\A{re.escape(_BEGIN_DEFAULTS)}.*?\n{re.escape(_END_DEFAULTS)}\r?\n", re.DOTALL)


class _Named(Struct):
    name: str
    template: str


class _Config(Struct):
    """tokenizer_config.json, where transformers 4 kept the template, or a file of the processor."""

    chat_template: str | list[_Named] | None = None
    tokenizer_class: str | None = None


def read_template(folder: Path) -> ChatTemplate | None:
    """Return the template that transformers would apply; None if there is none or an empty one. Raises UsageError."""
    config = read_json(folder / "tokenizer_config.json", _Config, ref.MOST_BYTES) or _Config()
    source = joined(read_sources(folder))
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


def with_defaults(source: str, system: str, variables: Mapping[str, Any]) -> str:
    """Return a template that takes this `system` message and these `variables` unless its caller gives others."""
    lines = [
        f"{{%- if {name} is not defined %}}{{%- set {name} = {_literal(value)} %}}{{%- endif %}}"
        for name, value in variables.items()
        if name.isidentifier()
    ]
    if system:
        first = _literal([{"role": "system", "content": system}])
        lines.append(
            f"{{%- if messages[0]['role'] != 'system' %}}{{%- set messages = {first} + messages %}}{{%- endif %}}"
        )
    return "\n".join([_BEGIN_DEFAULTS, *lines, _END_DEFAULTS, source]) if lines else source


def _literal(value: object) -> str:
    """Return a JSON value as Jinja writes it."""
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{_literal(key)}: {_literal(each)}" for key, each in value.items()) + " }"
    if isinstance(value, list):
        return f"[{', '.join(map(_literal, value))}]"
    return "none" if value is None else json.dumps(value, ensure_ascii=False)


def read_sources(folder: Path) -> dict[str, str]:
    """Return a model's templates by name: those of its tokeniser, or else of its processor. Raises UsageError.

    They lack what `with_defaults` has added, since the folder states that in files of their own too.
    """
    return {name: _DEFAULTS.sub("", source) for name, source in _stated_sources(folder).items()}


def _stated_sources(folder: Path) -> dict[str, str]:
    files = {file.stem: file for file in sorted((folder / _NAMED).glob("*.jinja")) if _NAME.fullmatch(file.stem)}
    if (folder / TEMPLATE_FILE).exists():
        files["default"] = folder / TEMPLATE_FILE
    if files:
        return {name: read_text(file, MOST_BYTES) or "" for name, file in files.items()}
    for name in ("tokenizer_config.json", *_OF_PROCESSOR):
        stated = (read_json(folder / name, _Config, ref.MOST_BYTES) or _Config()).chat_template
        if stated and isinstance(stated, str):
            return {"default": stated}
        if stated and isinstance(stated, list):
            return {each.name: each.template for each in stated if _is_text(each.name + each.template)}
    return {}


def joined(sources: Mapping[str, str]) -> str:
    """Return one program that chooses among the `sources` as transformers does: `tool_use` if there are tools."""
    usual = sources.get("default", "")
    if not usual.strip() or "tool_use" not in sources:
        return usual
    # Jinja drops the line break after a tag, and the one at the end of a program.
    with_tools, without = (source.removesuffix("\n") for source in (sources["tool_use"], usual))
    return f"{{% if tools %}}\n{with_tools}{{% else %}}\n{without}{{% endif %}}"


def _is_text(source: str) -> bool:
    """Whether it can be written as UTF-8; JSON may state lone surrogates."""
    return source.encode(errors="replace").decode() == source


def write_sources(folder: Path, sources: Mapping[str, str]) -> None:
    """Write templates by name, in place of any earlier ones. Raises DiskFullError or RunDirectoryError."""
    files = {
        folder / (TEMPLATE_FILE if name == "default" else f"{_NAMED}/{name}.jinja"): source
        for name, source in sources.items()
        if _NAME.fullmatch(name)  # a miner gets the names from its validator
    }
    with disk_errors(folder):
        for earlier in {folder / TEMPLATE_FILE, *(folder / _NAMED).glob("*.jinja")} - files.keys():
            earlier.unlink(missing_ok=True)
        for file, source in files.items():
            file.parent.mkdir(exist_ok=True)
            write_durably(file, source.encode())
