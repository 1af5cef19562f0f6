"""The rules by which files are read, and the record of those that have made a difference to a data set."""

from dataclasses import dataclass, field
from typing import Any, Protocol, runtime_checkable

from fedgpt2.data.held_out_rows import SplitRule
from fedgpt2.model.chat.messages import SystemMessage
from fedgpt2.model.chat.template import ChatTemplate

# The values of `Manifest.split`, beside "" for the split by hashes alone
SPLIT_BY_KIND = "kind"  # the split by kind or a column of reasoning has made a difference
SPLIT_BY_QUESTION = "question"  # see `SplitRule`
SPLIT_BY_DRAW = "draw"  # only in the manifest of sites; see `SplitRule.DRAW`
NO_SPLIT = "off"  # all is trained on, and the held-out pools are copies
SPLITS = ("", SPLIT_BY_KIND, SPLIT_BY_QUESTION, SPLIT_BY_DRAW, NO_SPLIT)


@dataclass(frozen=True)
class Rules:
    """What decides, beside the `--data.*` settings, which documents a file has."""

    cuts: bool = False  # whether running text is cut into documents of 2.5 kB, as `text:` asks
    template: ChatTemplate | None = None  # of conversations; None: to meet one raises ConversationsError
    system: SystemMessage = field(default_factory=SystemMessage)  # only to measure a model; no cache's key has it
    split: SplitRule = SplitRule.QUESTION
    rows_apart: bool = False  # for a protected site, where no record may decide what another one means
    drops_marked: bool = False  # whether rows that a column marks as held out are left out, as nothing is held out
    only_prompts: bool = False  # whether the records need no answers
    passes_damage: bool = False  # whether local parquet files with damaged row groups are read, as those on the hub are


@dataclass(frozen=True)
class Reading:
    """How a text was read."""

    further_rules: bool = False  # whether the further rules of spec/data.md divide it, as for books and small texts
    template: ChatTemplate | None = None  # the one that has rendered its conversations, if it has any
    suits_slots: bool = True  # whether it is large enough for a page in each of the default slots
    variables: dict[str, Any] = field(default_factory=dict, hash=False)  # of the template, in most conversations
    system: str = ""  # the system message that all conversations for training have
    # The manifest repeats these, so that a peer which would read other pages refuses it.
    split: str = ""  # one of `SPLITS`
    free_header: bool = False  # whether the header of a CSV file has more than plain names
    all_row_groups: bool = False  # whether each of many parquet files has as many pages as its own footer says


@runtime_checkable
class _Read(Protocol):
    @property
    def reading(self) -> Reading: ...


def reading_of(source: object) -> Reading:
    """Return how a `PageSource` was read; the included ones have the default."""
    return source.reading if isinstance(source, _Read) else Reading()
