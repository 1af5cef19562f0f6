"""Count what became of a data set's documents, and word it: each is trained on, held out, or left out for a reason."""

from collections import Counter
from collections.abc import Mapping, Sequence

from msgspec import Struct, structs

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
        return listed and f"{listed}{more}; --data.column names the text, and --data.question and --data.answer use any"


def _some(files: Sequence[str], advice: str = "", kind: str = "files") -> str:
    more = len(files) - _NAMED_FILES
    return ", ".join(files[:_NAMED_FILES]) + f" and {more:,} more {kind}" * (more > 0) + advice * bool(files)
