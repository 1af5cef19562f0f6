"""The rules by which files are read, and the account of what became of their documents."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol, runtime_checkable

from msgspec import Struct, structs

from fedgpt2.data.sides import SplitRule
from fedgpt2.model.chat.template import ChatTemplate, SystemMessage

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


# --- What became of the documents of a text: each is trained on, held out, or left out for a reason.

EMPTY = "without text"
COPIES = "that repeat a held-out document"
DRAWN = "that other sites may hold out"
IN_COPIED_FILE = "in a file that repeats another"
LAST = "at the end, too few for a page"
REJECTED = "that the chat template rejects"
NO_ANSWER = "without an answer to learn"
NO_ROOM = "whose question fills a whole sequence"
CUT_AT_TURN = "cut after an answer, without their later turns"
CUT_IN_TURN = "cut within their first exchange, without an end token"
_NAMED_FILES = 3
_NAMED_COLUMNS = 8


class Packing(Struct, frozen=True, kw_only=True):
    """How conversations were packed into sequences."""

    seq_len: int
    loss: str  # `--data.loss`
    sequences: int  # for training
    targets: int  # their tokens that are learnt
    padding: int  # their tokens that belong to no conversation
    cut: Mapping[str, int]  # conversations of all pools, by the kind of cut
    lost_targets: int  # tokens that longer sequences would learn, too
    longest: int  # tokens of the longest conversation that does not fit; 0 if all do
    long_len: int = 0  # see `Manifest.longest`
    long_sequences: int = 0  # for training
    further_rows: int = 0  # that these fill beyond their first

    def lines(self, left_out: int) -> dict[str, str]:
        """Return a line for each subject. `left_out`: the conversations that are too long to be cut."""
        computed = (self.sequences + self.further_rows) * self.seq_len
        lines = {
            "packed": f"{self.sequences:,} sequences of {self.seq_len:,} tokens; "
            f"{100 * self.targets / computed:.0f} % of the tokens count in the loss (--data.loss {self.loss}), "
            f"{100 * self.padding / computed:.0f} % are padding"
        }
        if self.long_sequences:
            lines["long"] = (
                f"{self.long_sequences:,} of the sequences, each with one conversation of up to {self.long_len + 1:,} "
                f"tokens; they count as {self.seq_len:,} tokens each, like the others"
            )
        if self.longest:
            flag = "--data.longest" if self.long_len else "--data.seq_len"
            fates = {**self.cut, "left out": left_out}
            counts = "; ".join(f"{count:,} {fate}" for fate, count in fates.items() if count)
            lines["too long"] = (
                f"{sum(fates.values()):,} of the conversations, which lose {self.lost_targets:,} target tokens "
                f"({counts}); {flag} {self.longest - 1} keeps all whole, if context and memory allow it"
            )
        return lines


class Account(Struct, frozen=True, kw_only=True):
    """Numbers of documents, and what was decided about the files."""

    trained: int = 0
    held_out: int = 0
    left_out: Mapping[str, int] = {}  # by reason
    readings: Mapping[str, int] = {}  # how files were read, such as "CSV under gzip, column text" -> their number
    sheets: Sequence[str] = ()  # of workbooks, that are read
    held_out_files: Sequence[str] = ()
    left_out_files: Sequence[str] = ()  # each with the reason
    note: str = ""
    unread: Mapping[str, int] = {}  # columns that are left out -> records that have a value in them
    changes: Mapping[str, int] = {}  # other guesses, each as the words after its amount
    titles: Sequence[str] = ()  # files that are trained on, although a word of their names is that of a split
    packing: Packing | None = None  # of conversations

    def after(self, packed: "Account") -> "Account":
        """Return this account with the changes of its numbers that packing has made."""
        return structs.replace(
            self,
            trained=self.trained + packed.trained,
            held_out=self.held_out + packed.held_out,
            left_out=dict(Counter(self.left_out) + Counter(packed.left_out)),
            packing=packed.packing,
        )

    def lines(self) -> dict[str, str]:
        """Return a line for each subject on which there is something to say."""
        reasons = ", ".join(f"{count:,} {reason}" for reason, count in self.left_out.items() if count)
        left_out = sum(self.left_out.values())
        total = self.trained + self.held_out + left_out
        counts = f"{self.trained:,} to train on"
        counts += f", {self.held_out:,} held out" if self.held_out else ""  # else the note names the held-out ends
        counts += f", {left_out:,} left out: {reasons}" if left_out else ""
        lines = {
            "format": "; ".join(f"{how} ({n:,} file{'s' * (n != 1)})" for how, n in self.readings.items()),
            "sheets": _some(self.sheets, "; --data.sheet names others", "sheets"),
            "held out": _some(self.held_out_files, "; --data.held_out names others, or none"),
            "left out": _some(self.left_out_files),
            "unread": self._unread(),
            "changed": "; ".join(f"{count:,} {what}" for what, count in self.changes.items() if count),
            "trained on": _some(self.titles, ", although their names mention a split; --data.held_out overrides that"),
            "documents": counts if total == self.trained else f"{total:,} in all: {counts}",
            **(self.packing.lines(self.left_out.get(NO_ROOM, 0)) if self.packing else {}),
            "note": self.note,
        }
        return {subject: line for subject, line in lines.items() if line}

    def _unread(self) -> str:
        columns = [f"{name[:40]} ({count:,} values)" for name, count in self.unread.items() if count]
        listed = ", ".join(columns[:_NAMED_COLUMNS])
        more = f" and {len(columns) - _NAMED_COLUMNS:,} more" * (len(columns) > _NAMED_COLUMNS)
        return listed and f"{listed}{more}; --data.column names the text, or QUESTION,ANSWER"


def _some(files: Sequence[str], advice: str = "", kind: str = "files") -> str:
    more = len(files) - _NAMED_FILES
    return ", ".join(files[:_NAMED_FILES]) + f" and {more:,} more {kind}" * (more > 0) + advice * bool(files)
