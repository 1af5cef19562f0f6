"""What became of the documents of a text: each is trained on, held out, or left out for a reason."""

from collections.abc import Mapping, Sequence

from msgspec import Struct

__all__ = ["COPIES", "EMPTY", "IN_COPIED_FILE", "LAST", "REJECTED", "Account"]

EMPTY = "without text"
COPIES = "that repeat a held-out document"
IN_COPIED_FILE = "in a file that repeats another"
LAST = "at the end, too few for a page"
REJECTED = "that the chat template rejects"
_NAMED_FILES = 3
_NAMED_COLUMNS = 8


class Account(Struct, frozen=True, kw_only=True):
    """Numbers of documents, and what was decided about the files."""

    trained: int = 0
    held_out: int = 0
    left_out: Mapping[str, int] = {}  # by reason
    readings: Mapping[str, int] = {}  # how files were read, such as "CSV under gzip, column text" -> their number
    held_out_files: Sequence[str] = ()
    left_out_files: Sequence[str] = ()  # each with the reason
    note: str = ""
    unread: Mapping[str, int] = {}  # columns that are left out -> records that have a value in them
    changes: Mapping[str, int] = {}  # other guesses, each as the words after its amount
    titles: Sequence[str] = ()  # files that are trained on, although a word of their names is that of a split

    def lines(self) -> dict[str, str]:
        """Return a line for each subject on which there is something to say."""
        reasons = ", ".join(f"{count:,} {reason}" for reason, count in self.left_out.items() if count)
        left_out = sum(self.left_out.values())
        counts = f"{self.trained:,} to train on, {self.held_out:,} held out"
        counts += f", {left_out:,} left out: {reasons}" if left_out else ""
        lines = {
            "format": "; ".join(f"{how} ({n:,} file{'s' * (n != 1)})" for how, n in self.readings.items()),
            "held out": _some(self.held_out_files, "; --data.held_out names others, or none"),
            "left out": _some(self.left_out_files),
            "unread": self._unread(),
            "changed": "; ".join(f"{count:,} {what}" for what, count in self.changes.items() if count),
            "trained on": _some(self.titles, ", although their names mention a split; --data.held_out overrides that"),
            "documents": f"{self.trained + self.held_out + left_out:,}: {counts}",
            "note": self.note,
        }
        return {subject: line for subject, line in lines.items() if line}

    def _unread(self) -> str:
        columns = [f"{name[:40]} ({count:,} values)" for name, count in self.unread.items() if count]
        listed = ", ".join(columns[:_NAMED_COLUMNS])
        more = f" and {len(columns) - _NAMED_COLUMNS:,} more" * (len(columns) > _NAMED_COLUMNS)
        return listed and f"{listed}{more}; --data.column names the text, or QUESTION,ANSWER"


def _some(files: Sequence[str], advice: str = "") -> str:
    more = len(files) - _NAMED_FILES
    return ", ".join(files[:_NAMED_FILES]) + f" and {more:,} more files" * (more > 0) + advice * bool(files)
