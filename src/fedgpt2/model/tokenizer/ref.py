"""What is read of a tokenizer.json without running it: its name in a run's messages, and its post-processor."""

import re
from dataclasses import dataclass
from typing import Any

from fedgpt2.errors import TokenizerError

MOST_TOKENS = 1 << 19  # twice the largest published vocabularies
MOST_BYTES = 64 << 20  # of a tokenizer.json

_DIGEST = re.compile(r"[0-9a-f]{64}")


@dataclass(frozen=True)
class TokenizerRef:
    """Names a tokenizer.json, and states what that file leaves open. Raises TokenizerError for values out of bounds."""

    digest: str  # BLAKE3 of the file
    length: int  # its bytes
    size: int  # every id is below it
    end_of_text: int

    def __post_init__(self) -> None:
        if not _DIGEST.fullmatch(self.digest):
            raise TokenizerError("the tokeniser's digest is not 64 lower-case hex characters")
        if not 0 < self.length <= MOST_BYTES:
            raise TokenizerError(f"the tokeniser has {self.length:,} bytes, not 1 to {MOST_BYTES:,}")
        if not 0 < self.size <= MOST_TOKENS:
            raise TokenizerError(f"the tokeniser has {self.size:,} tokens, not 1 to {MOST_TOKENS:,}")
        if not 0 <= self.end_of_text < self.size:
            raise TokenizerError(f"the tokeniser has no token {self.end_of_text} for the end of a text")


# --- The post-processor of a tokenizer.json, which puts special tokens around a text.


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
