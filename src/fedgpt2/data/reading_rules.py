"""The rules by which files are read, and the record of those that have made a difference to a data set."""

from dataclasses import dataclass, field
from typing import Any, Protocol, runtime_checkable

from fedgpt2.data.held_out_rows import SplitRule
from fedgpt2.model.chat.messages import SystemMessage
from fedgpt2.model.chat.template import ChatTemplate

# Marks that a manifest lists as empty files, so that a peer which would read other pages refuses it.
SPLIT_BY_KIND = "split of version 0.4"  # the split by kind or a column of reasoning has made a difference
SPLIT_BY_QUESTION = "split by question"  # see `SplitRule`
SPLIT_BY_DRAW = "split by draw"  # only in the manifest of sites; see `SplitRule.DRAW`
NO_SPLIT = "split off"  # all is trained on, and the held-out pools are copies
ALL_ROW_GROUPS = "all row groups"  # every parquet file has as many pages as its own footer says
FREE_HEADER = "header of version 0.7"  # the header of a CSV file has more than plain names


@dataclass(frozen=True)
class Rules:
    """What decides, beside the `--data.*` settings, which documents a file has."""

    cuts: bool = False  # whether running text is cut into documents of 2.5 kB, as `text:` asks
    template: ChatTemplate | None = None  # of conversations; None: to meet one raises ConversationsError
    system: SystemMessage = field(default_factory=SystemMessage)  # only to measure a model; no cache's key has it
    split: SplitRule = SplitRule.QUESTION
    rows_apart: bool = False  # for a protected site, where no record may decide what another one means
    passes_damage: bool = False  # whether local parquet files with damaged row groups are read, as those on the hub are


@dataclass(frozen=True)
class Reading:
    """How a text was read."""

    needs_scheme_3: bool = False  # whether a rule that schemes 1 and 2 lack has made a difference
    template: ChatTemplate | None = None  # the one that has rendered its conversations, if it has any
    suits_slots: bool = True  # whether it is large enough for schemes 1 to 3
    variables: dict[str, Any] = field(default_factory=dict, hash=False)  # of the template, in most conversations
    system: str = ""  # the system message that all conversations for training have


@runtime_checkable
class _Read(Protocol):
    @property
    def reading(self) -> Reading: ...


def reading_of(source: object) -> Reading:
    """Return how a `PageSource` was read; only a prepared one can differ from the default."""
    return source.reading if isinstance(source, _Read) else Reading()
