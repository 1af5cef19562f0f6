"""What the files of a model's tokeniser state, in any of the forms that transformers has written.

transformers 5 writes tokenizer.json and tokenizer_config.json. Earlier versions wrote vocab.json, merges.txt,
added_tokens.json and special_tokens_map.json beside them or in their place.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

from fedgpt2.errors import UsageError
from fedgpt2.model.pretrained.json_files import read_json, read_text
from fedgpt2.model.tokenizer.post_processor import begin_of
from fedgpt2.model.tokenizer.ref import MOST_BYTES
from fedgpt2.types import AddedToken

Roles = tuple[tuple[str, str], ...]  # pairs such as ("pad_token", "<|pad|>")

FOREIGN = ("tokenizer.model", "spiece.model", "vocab.txt")  # of SentencePiece and WordPiece
FILES = (
    *("tokenizer.json", "tokenizer_config.json"),
    *("vocab.json", "merges.txt", "added_tokens.json", "special_tokens_map.json"),
)
_ROLES = ("bos_token", "eos_token", "unk_token", "pad_token", "sep_token", "cls_token", "mask_token")
_SPECIAL_LISTS = ("additional_special_tokens", "extra_special_tokens")


class _Token(Struct):
    """An added token, as any of the files describes it."""

    content: str
    id: int = -1
    lstrip: bool = False
    rstrip: bool = False
    single_word: bool = False
    normalized: bool = True
    special: bool = False


class _Model(Struct):
    vocab: dict[str, int] | list[tuple[str, float]]  # a unigram model lists its tokens with their scores
    merges: list[str | tuple[str, str]] = []


class _TokenizerJson(Struct):
    model: _Model
    added_tokens: list[_Token] = []
    normalizer: dict[str, Any] | None = None
    pre_tokenizer: dict[str, Any] | None = None


class _Config(Struct):
    """tokenizer_config.json, or special_tokens_map.json."""

    add_prefix_space: bool | None = None
    add_bos_token: object = None
    added_tokens_decoder: dict[int, _Token] = {}
    additional_special_tokens: list[str | _Token] | None = None
    extra_special_tokens: list[str | _Token] | dict[str, str | _Token] | None = None
    bos_token: str | _Token | None = None
    eos_token: str | _Token | None = None
    unk_token: str | _Token | None = None
    pad_token: str | _Token | None = None
    sep_token: str | _Token | None = None
    cls_token: str | _Token | None = None
    mask_token: str | _Token | None = None


@dataclass(frozen=True)
class TokenizerFiles:
    """What all files state together. As in transformers, tokenizer.json goes before vocab.json and merges.txt."""

    document: dict[str, Any] | None  # tokenizer.json
    vocabulary: dict[str, int] | None
    merges: list[str] | None  # each as "TOKEN TOKEN"
    numbered: tuple[AddedToken, ...]  # the added tokens that a file gives an id, in order of id
    roles: Mapping[str, str]  # such as "pad_token" -> its token
    special: tuple[str, ...]  # all special tokens, with or without a role
    add_prefix_space: bool | None
    adds_bos: bool  # whether transformers puts a token before each text

    def added(self, known: Mapping[str, int], also_special: Iterable[str] = ()) -> list[AddedToken]:
        """Return the added tokens in order of id; `known`: the vocabulary.

        As in transformers, a special token without an id gets the next free one.
        """
        special = dict.fromkeys((*self.special, *also_special))
        listed = {token.content for token in self.numbered}
        free = count(max([-1, *known.values(), *(token.id for token in self.numbered)]) + 1)
        only_named = (text for text in special if text and text not in listed)
        tokens = [*self.numbered, *(AddedToken(known[t] if t in known else next(free), t) for t in only_named)]
        marked = (replace(token, special=True) if token.content in special else token for token in tokens)
        return sorted(marked, key=lambda token: token.id)


def has_vocabulary(folder: Path) -> bool:
    """Whether the folder lists its tokens. A model may be saved without its tokeniser."""
    return any((folder / name).is_file() for name in ("tokenizer.json", "vocab.json", "added_tokens.json"))


def read_files(folder: Path) -> TokenizerFiles:
    """Read the files of the tokeniser in `folder`. Raises UsageError if one is damaged or too large."""
    document = read_json(folder / "tokenizer.json", dict[str, Any], MOST_BYTES)
    whole = None if document is None else _checked(folder / "tokenizer.json", document)
    config = read_json(folder / "tokenizer_config.json", _Config, MOST_BYTES) or _Config()
    roles, special = _special(read_json(folder / "special_tokens_map.json", _Config, MOST_BYTES) or _Config(), config)
    plain = read_json(folder / "added_tokens.json", dict[str, int], MOST_BYTES) or {}
    tokens = {id_: _Token(text, normalized=text not in special) for text, id_ in plain.items()}
    tokens |= {token.id: token for token in (whole.added_tokens if whole else ())} | config.added_tokens_decoder
    added = tuple(AddedToken(**msgspec.structs.asdict(token) | {"id": id_}) for id_, token in sorted(tokens.items()))
    if len({token.content for token in added}) < len(added):
        raise UsageError(f"{folder}: the files of the tokeniser give one added token two ids; save the tokeniser again")
    vocabulary, merges = _of_model(whole.model) if whole else _of_older_files(folder)
    adds_bos = begin_of(document.get("post_processor")) is not None if document else bool(config.add_bos_token)
    return TokenizerFiles(document, vocabulary, merges, added, roles, tuple(special), config.add_prefix_space, adds_bos)


def read_roles(folder: Path) -> Roles:
    """Read only the roles of the special tokens in `folder`. Raises as `read_files` does."""
    names = ("special_tokens_map.json", "tokenizer_config.json")
    roles, _ = _special(*(read_json(folder / name, _Config, MOST_BYTES) or _Config() for name in names))
    return tuple(roles.items())


def _checked(file: Path, document: dict[str, Any]) -> _TokenizerJson:
    try:
        return msgspec.convert(document, _TokenizerJson)
    except (msgspec.ValidationError, UnicodeError) as error:
        raise UsageError(f"{file} cannot be read: {error}") from error


def _of_model(model: _Model) -> tuple[dict[str, int], list[str]]:
    listed = model.vocab
    vocabulary = listed if isinstance(listed, dict) else {token: id_ for id_, (token, _) in enumerate(listed)}
    return vocabulary, [merge if isinstance(merge, str) else " ".join(merge) for merge in model.merges]


def _of_older_files(folder: Path) -> tuple[dict[str, int] | None, list[str] | None]:
    vocabulary = read_json(folder / "vocab.json", dict[str, int], MOST_BYTES)
    text = read_text(folder / "merges.txt", MOST_BYTES)
    if text is None:
        return vocabulary, None
    lines = (line.strip(" \t") for line in text.replace("\r", "\n").split("\n"))
    return vocabulary, [line for line in lines if line and not line.startswith("#version")]


def _special(*configs: _Config) -> tuple[dict[str, str], list[str]]:
    """Return role -> token, and all special tokens, with or without a role. A later file overrides an earlier one."""
    roles: dict[str, str] = {}
    others: list[str] = []
    for config in configs:
        roles |= {role: _content(token) for role in _ROLES if (token := getattr(config, role))}
        for listed in (getattr(config, name) or () for name in _SPECIAL_LISTS):
            others += map(_content, listed.values() if isinstance(listed, dict) else listed)
    return roles, [*roles.values(), *others]


def _content(token: str | _Token) -> str:
    return token if isinstance(token, str) else token.content
