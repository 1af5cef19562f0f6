"""What a model's folder has that training does not need, and that an export hands on to other programs."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal, get_args

import msgspec
from msgspec import Struct

from fedgpt2.model.chat.template import ChatTemplate
from fedgpt2.model.pretrained.chat_template import read_sources
from fedgpt2.model.pretrained.generation_config import known_settings
from fedgpt2.model.pretrained.json_files import read_bytes, read_json, read_text, with_named_floats
from fedgpt2.model.tokenizer.ref import MOST_BYTES

SITES_FILE = "sites_manifest.json"
SYSTEM_FILE = "system_message.txt"
VARIABLES_FILE = "chat_template_kwargs.json"

# Other forms of the vocabulary. The converter of llama.cpp needs tokenizer.model for Gemma, and prefers it for Llama 2.
_File = Literal["tokenizer.model", "spiece.model", "vocab.txt", "vocab.json", "merges.txt", "added_tokens.json"]
_ProcessorFile = Literal[
    "processor_config.json",
    "preprocessor_config.json",
    "video_preprocessor_config.json",
    "audio_tokenizer_config.json",
    "chat_template.json",
]
PROCESSOR_FILES: tuple[_ProcessorFile, ...] = get_args(_ProcessorFile)
_OF_PROCESSOR = re.compile(r"\w+_token|\w+_special_tokens|processor_class|response_\w+")
# The entries of tokenizer_config.json that name neither code, nor files, nor tokens.
_TokenizerSetting = Literal[
    "add_bos_token",
    "add_eos_token",
    "add_prefix_space",
    "clean_up_tokenization_spaces",
    "legacy",
    "padding_side",
    "spaces_between_special_tokens",
    "truncation_side",
]


class Extras(Struct, frozen=True):
    """Settings and files of the model from which a run began. Decoding refuses any other name of a file."""

    generation: dict[str, Any] = {}  # generation_config.json
    tokenizer_settings: dict[_TokenizerSetting, bool | str] = {}
    files: dict[_File, bytes] = {}
    templates: dict[str, str] = {}  # by name, if it has several
    variables: dict[str, Any] = {}  # of the template, with which it was last trained
    # Only the published form of an export has these. They may name code, so a miner writes none as it is.
    config: dict[str, Any] = {}  # config.json
    processor_files: dict[_ProcessorFile, bytes] = {}
    processor_settings: dict[str, Any] = {}  # the entries of tokenizer_config.json that a processor reads
    untrained: str = ""  # digest of the tensors that a run does not train, such as those for images; "": not known
    system: str = ""  # the system message of all conversations on which it was last trained


# What the card of a run with sites says of their files. If a site's copy differs, its run.json has the key.
NO_TEXT = "This folder says nothing of their files."
OWN_TEXT = (
    "**This copy has text from one site's files:** their system message or template variables are in its chat template "
    "and tokeniser's files. Read these before you pass it on, or pass on the host's copy."
)
OWN_TEXT_FACT = "has_text_of_site"


class Papers(Struct, frozen=True):
    """What the host of sites says of its run, as the texts of two files."""

    card: str  # README.md
    facts: str  # run.json

    def with_own_text(self) -> "Papers":
        """Return the papers of a site's copy that has text from its files. Raises msgspec.DecodeError."""
        facts = msgspec.json.decode(self.facts, type=dict[str, Any]) | {OWN_TEXT_FACT: True}
        card = self.card.replace(NO_TEXT, OWN_TEXT) if NO_TEXT in self.card else f"{self.card}\n{OWN_TEXT}\n"
        return Papers(card, msgspec.json.format(msgspec.json.encode(facts), indent=2).decode() + "\n")


class Usage(Struct, frozen=True):
    """How a model is to be used, which its folder states beside the weights and the tokeniser."""

    extras: Extras = Extras()
    template: ChatTemplate | None = None
    learnt_template: bool = False  # whether the run has trained on conversations in this template
    end_of_turn: str | None = None  # the token that closes an answer; `export.with_end_of_turn` finds it
    sites_manifest: str = ""  # JSON: how the sites of the run read their files, and so which rows each holds out
    papers: Papers | None = None  # only in the model that a site gets

    def with_variables(self, variables: Mapping[str, Any] | None) -> "Usage":
        """Return the same with other values for some variables of the template."""
        extras = msgspec.structs.replace(self.extras, variables={**self.extras.variables, **(variables or {})})
        return msgspec.structs.replace(self, extras=extras)


def read_extras(folder: Path) -> Extras:
    """Read the extras of the model in `folder`. Raises UsageError if a file is damaged or too large."""
    config = with_named_floats(read_json(folder / "config.json", dict[str, Any], MOST_BYTES) or {})
    generation = read_json(folder / "generation_config.json", dict[str, Any], MOST_BYTES)
    if generation is None:  # older models have these settings in config.json
        text = config.get("text_config")
        own = {name: value for name, value in config.items() if value is not None}
        generation = msgspec.to_builtins(known_settings(text | own if isinstance(text, dict) else own))
    stated = read_json(folder / "tokenizer_config.json", dict[str, Any], MOST_BYTES) or {}
    settings = {name: stated[name] for name in get_args(_TokenizerSetting) if isinstance(stated.get(name), bool | str)}
    files = {name: content for name in get_args(_File) if (content := read_bytes(folder / name, MOST_BYTES))}
    templates = {name: source.replace("\r\n", "\n") for name, source in read_sources(folder).items()}
    return Extras(
        generation,
        settings,
        files,
        templates=templates if len(templates) > 1 else {},
        variables=read_json(folder / VARIABLES_FILE, dict[str, Any], MOST_BYTES) or {},
        config=config,
        processor_files={name: raw for name in PROCESSOR_FILES if (raw := read_bytes(folder / name, MOST_BYTES))},
        processor_settings={name: value for name, value in stated.items() if _OF_PROCESSOR.fullmatch(name)},
        system=read_text(folder / SYSTEM_FILE, MOST_BYTES) or "",
    )
