"""The kinds of tokeniser that take about the same time for each byte, and fail on no text. No I/O.

A tokenizer.json is a program. Its regular expressions may backtrack on one word, and its normalisers may make a book of
it. So a protected site takes only the steps that the known families of models have, each at most once.
"""

import json
from collections.abc import Iterator, Mapping
from typing import Any

from fedgpt2.model.tokenizer.base import Tokenizer
from fedgpt2.model.tokenizer.custom import CustomTokenizer

_SPACE = "\u2581"  # as SentencePiece writes it
_CONTRACTIONS = "(?i:'s|'t|'re|'ve|'m|'ll|'d)"
_LEAD = r"[^\r\n\p{L}\p{N}]?"
_UPPER = r"[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]"
_LOWER = r"[\p{Ll}\p{Lm}\p{Lo}\p{M}]"
# The alternatives in the patterns of GPT-2, Llama 3, Qwen, Phi-4 and Mistral, without their groups of contractions
# fmt: off
_ALTERNATIVES = frozenset({
    "", "'s", "'t", "'re", "'ve", "'m", "'ll", "'d", r" ?\p{L}+", r" ?\p{N}+", r"\p{N}", r"\p{N}{1,3}",
    _LEAD + r"\p{L}+", _LEAD + r"[\p{L}\p{M}]+", f"{_LEAD}{_UPPER}*{_LOWER}+", f"{_LEAD}{_UPPER}+{_LOWER}*",
    r" ?[^\s\p{L}\p{N}]+", r" ?[^\s\p{L}\p{N}]+[\r\n]*", r" ?[^\s\p{L}\p{N}]+[\r\n/]*",
    r" ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*", r"\s*[\r\n]+", r"\s+(?!\S)", r"\s+",
})
# fmt: on
_LONGEST_PATTERN = 400
_PLAIN_STEPS = ("NFC", "ByteLevel", "Digits", "Punctuation", "Whitespace", "WhitespaceSplit")
_OF_SENTENCEPIECE = {"Replace", "Prepend", "Metaspace"}

_Step = Mapping[str, Any]


def unknown_part(tokenizer: Tokenizer) -> str:
    """Name the part of a tokeniser whose time is not known, such as "the step Precompiled"; empty if it has none."""
    if not isinstance(tokenizer, CustomTokenizer):
        return ""
    model, *parts = map(json.loads, tokenizer.parts)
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
    return ""


def _steps(part: _Step | None) -> Iterator[_Step]:
    if part and part["type"] == "Sequence":
        for each in part.get("normalizers") or part.get("pretokenizers") or part.get("processors") or ():
            yield from _steps(each)
    elif part:
        yield part


def _is_known(step: _Step) -> bool:
    match step:
        case {"type": "Split", "pattern": {"Regex": str(pattern)}}:
            alternatives = pattern.replace(f"{_CONTRACTIONS}?|", "|").replace(f"{_CONTRACTIONS}|", "|").split("|")
            return len(pattern) <= _LONGEST_PATTERN and _ALTERNATIVES.issuperset(alternatives)
        case {"type": "Split", "pattern": {"String": " "}}:
            return True
        case {"type": "Replace", "pattern": {"String": " "}, "content": space} | {"type": "Prepend", "prepend": space}:
            return bool(space == _SPACE)
        case {"type": "Metaspace", "replacement": space}:
            return bool(space == _SPACE)
        case {"type": "TemplateProcessing", "single": list(pieces)}:
            return sum("Sequence" in piece for piece in pieces) == 1
    return step["type"] in _PLAIN_STEPS
