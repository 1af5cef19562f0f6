"""The post-processor of a tokenizer.json, which puts special tokens around a text."""

from typing import Any


def begin_of(processor: object) -> int | None:
    """Return the id of the token that a post-processor (any JSON value) puts before a text; None if there is none."""
    match processor:
        case {"processors": [*steps]}:  # Llama 3; each step wraps the result of the one before
            return next((begin for begin in map(begin_of, reversed(steps)) if begin is not None), None)
        case {"cls": [_, int(begin)]}:  # BERT's and RoBERTa's kinds
            return begin
        case {"single": [{"SpecialToken": {"id": str(name)}}, *_], "special_tokens": dict(special)}:
            match special.get(name):
                case {"ids": [int(begin), *_]}:
                    return begin
    return None


def beginning_with(token: str, token_id: int) -> dict[str, Any]:
    """Return the post-processor that transformers builds for `add_bos_token`."""
    first = [{"SpecialToken": {"id": token, "type_id": 0}}, {"Sequence": {"id": "A", "type_id": 0}}]
    second = [{"SpecialToken": {"id": token, "type_id": 1}}, {"Sequence": {"id": "B", "type_id": 1}}]
    special = {token: {"id": token, "ids": [token_id], "tokens": [token]}}
    return {"type": "TemplateProcessing", "single": first, "pair": first + second, "special_tokens": special}
