"""The kinds of tokeniser that take about the same time for each byte, and fail on no text. No I/O.

A tokenizer.json is a program. Its regular expressions may backtrack on one word, and its normalisers may make a book of
it. So a protected site takes only the steps that the known families of models have, each at most once.
"""

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.interface import Tokenizer

_SPACE = "\u2581"  # as SentencePiece writes it
_CONTRACTIONS = "(?i:'s|'t|'re|'ve|'m|'ll|'d)"
_LEAD = r"[^\r\n\p{L}\p{N}]?"
_UPPER = r"[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]"
_LOWER = r"[\p{Ll}\p{Lm}\p{Lo}\p{M}]"
_SPACES = r"\s*[\r\n]+|\s+(?!\S)|\s+"
_CASED = f"{_LEAD}{_UPPER}*{_LOWER}+{{0}}|{_LEAD}{_UPPER}+{_LOWER}*{{0}}"
# Of GPT-2, Llama 3, Qwen, Phi-4 and Mistral. Only whole ones are safe: a part of one can take quadratic time.
_PATTERNS = frozenset(
    {r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+"}
    | {
        "|".join((words, digits, marks, _SPACES))
        for words, marks in (
            (rf"{_CONTRACTIONS}|{_LEAD}\p{{L}}+", r" ?[^\s\p{L}\p{N}]+[\r\n]*"),
            (rf"{_CONTRACTIONS}|{_LEAD}[\p{{L}}\p{{M}}]+", r" ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*"),
            (_CASED.replace("{0}", ""), r" ?[^\s\p{L}\p{N}]+[\r\n/]*"),
            (_CASED.replace("{0}", f"{_CONTRACTIONS}?"), r" ?[^\s\p{L}\p{N}]+[\r\n/]*"),
        )
        for digits in (r"\p{N}", r"\p{N}{1,3}")
    }
)
_ADDED_CHARACTERS = 256  # of one added token, and of all that GPT-2's tokeniser tries in turn at each place
_PLAIN_STEPS = ("NFC", "ByteLevel", "Digits", "Punctuation", "Whitespace", "WhitespaceSplit")
_OF_SENTENCEPIECE = {"Replace", "Prepend", "Metaspace"}

_Step = Mapping[str, Any]


def unknown_part(tokenizer: Tokenizer) -> str:
    """Name the part of a tokeniser whose time is not known, such as "the step Precompiled"; empty if it has none."""
    if not isinstance(tokenizer, CustomTokenizer):
        characters = sum(len(each.content) for each in tokenizer.added)
        stripping = [each.content for each in tokenizer.added if each.lstrip or each.rstrip]
        return "" if _are_plain(characters, stripping) else "its added tokens"
    model, *parts = map(json.loads, tokenizer.parts)
    if not _are_plain(max(map(len, tokenizer.added_ids), default=0), model["stripping"]):
        return "its added tokens"
    if model["type"] not in ("BPE", "WordLevel") or model["has_affixes"] or model["lacks_unknown"]:
        return f"its {model['type']} model"
    before_model = [step for part in parts[:2] for step in _steps(part)]
    for steps in (before_model, list(_steps(parts[2]))):
        names = [step["type"] for step in steps]
        for step in steps:
            if not _is_known(step) or names.count(step["type"]) > 1:
                return f"its step {step['type']}"
    kinds = {step["type"] for step in before_model}
    if "ByteLevel" in kinds and (model["byte_fallback"] or kinds & _OF_SENTENCEPIECE):
        return "its two spellings of bytes"  # they multiply the tokens of a byte
    if "NFC" in kinds and kinds & _OF_SENTENCEPIECE:
        return "its step NFC"  # with these, a character can have more tokens than the worker allows
    return ""


def _are_plain(characters: int, stripping: Iterable[str]) -> bool:
    """Whether added tokens take a known time. `stripping`: those that include the white space beside them.

    If one of these is white space itself, it takes quadratic time, or makes the library fail after another.
    """
    return characters <= _ADDED_CHARACTERS and all(map(str.strip, stripping))


def _steps(part: _Step | None) -> Iterator[_Step]:
    if part and part["type"] == "Sequence":
        for each in part.get("normalizers") or part.get("pretokenizers") or part.get("processors") or ():
            yield from _steps(each)
    elif part:
        yield part


def _is_known(step: _Step) -> bool:
    match step:
        case {"type": "Split", "pattern": {"Regex": str(pattern)}}:
            return pattern in _PATTERNS
        case {"type": "Split", "pattern": {"String": " "}}:
            return True
        case {"type": "Replace", "pattern": {"String": " "}, "content": space} | {"type": "Prepend", "prepend": space}:
            return bool(space == _SPACE)
        case {"type": "Metaspace", "replacement": space}:
            return bool(space == _SPACE)
        case {"type": "TemplateProcessing", "single": list(pieces)}:
            return sum("Sequence" in piece for piece in pieces) == 1
    return step["type"] in _PLAIN_STEPS
