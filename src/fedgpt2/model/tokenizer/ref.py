"""The reference by which a run's messages name a tokenizer.json, and the limits of such a file."""

import re
from dataclasses import dataclass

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
