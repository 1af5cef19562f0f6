"""The encoding of a manifest of version 1, which has no fields for the rules of reading. No I/O.

It lists each rule as an empty file, and states the lowest of data schemes 1 to 3 that has the same pages. Minimal
miners get this version. So do the miners of a stored run that has it, because sites have agreed to its very bytes.
None of this may ever change.
"""

import hashlib
from collections.abc import Sequence
from typing import Any

from fedgpt2.data.page_source import DOCUMENTS, SourceFile
from fedgpt2.data.reading_rules import NO_SPLIT, SPLIT_BY_DRAW, SPLIT_BY_KIND, SPLIT_BY_QUESTION

FURTHER_RULES = 3  # the scheme that adds the further rules, and other tokenisers than GPT-2's
SLOT_SCHEME = "released_scheme"  # the key for `lowest_scheme` in a shuffled manifest; 0 if slots cannot have its pages

_EMPTY = hashlib.sha256().hexdigest()
_RULES: Sequence[tuple[str, str | bool, SourceFile]] = (  # a field of the manifest, its value, and the file for it
    ("split", SPLIT_BY_DRAW, SourceFile("split by draw", 0, _EMPTY)),
    ("split", SPLIT_BY_QUESTION, SourceFile("split by question", 0, _EMPTY)),
    ("split", SPLIT_BY_KIND, SourceFile("split of version 0.4", 0, _EMPTY)),
    ("split", NO_SPLIT, SourceFile("split off", 0, _EMPTY)),
    ("free_header", True, SourceFile("header of version 0.7", 0, _EMPTY)),
    ("all_row_groups", True, SourceFile("all row groups", 0, _EMPTY)),
)


def with_rules(files: Sequence[SourceFile], **rules: str | bool) -> list[SourceFile]:
    """Return the files in path order, with an empty one for each rule. `rules`: the manifest's fields for them."""
    return sorted([*files, *(file for name, value, file in _RULES if rules[name] == value)])


def fields_of(files: Sequence[SourceFile], source: str, slot_scheme: int) -> dict[str, Any]:
    """Return the fields of a `Manifest` for what version 1 has as `files`, `source` and `SLOT_SCHEME`."""
    fields: dict[str, Any] = {}
    real = list(files)
    for name, value, file in _RULES:
        if file in real and name not in fields:
            fields[name] = value
            real.remove(file)
    further_rules = slot_scheme == FURTHER_RULES and source == DOCUMENTS
    return fields | {"files": tuple(real), "suits_slots": slot_scheme > 0, "further_rules": further_rules}


def lowest_scheme(source: str, *, own_tokenizer: bool, added_tokens: bool, further_rules: bool) -> int:
    """Return the lowest of data schemes 1 to 3 that has the pages of a data set.

    `source`: the name of its `PageSource`.
    `own_tokenizer`: whether its tokeniser is another than GPT-2's.
    `added_tokens`: whether GPT-2's has further tokens.
    `further_rules`: see `Manifest`.
    """
    if own_tokenizer or (further_rules and source == DOCUMENTS):
        return FURTHER_RULES
    return 2 if source == DOCUMENTS or added_tokens else 1
