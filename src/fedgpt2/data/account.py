"""What became of the documents of a text: each is trained on, held out, or left out for a reason."""

from collections.abc import Mapping, Sequence

from msgspec import Struct

__all__ = ["COPIES", "EMPTY", "IN_COPIED_FILE", "LAST", "Account"]

EMPTY = "without text"
COPIES = "that repeat a held-out document"
IN_COPIED_FILE = "in a file that repeats another"
LAST = "at the end, too few for a page"
_NAMED_FILES = 3


class Account(Struct, frozen=True, kw_only=True):
    """Numbers of documents, and what was decided about the files."""

    trained: int = 0
    held_out: int = 0
    left_out: Mapping[str, int] = {}  # by reason
    readings: Mapping[str, int] = {}  # how files were read, such as "CSV under gzip, column text" -> their number
    held_out_files: Sequence[str] = ()
    left_out_files: Sequence[str] = ()  # each with the reason
    note: str = ""

    def lines(self) -> dict[str, str]:
        """Return a line for each subject on which there is something to say."""
        reasons = ", ".join(f"{count:,} {reason}" for reason, count in self.left_out.items() if count)
        left_out = sum(self.left_out.values())
        counts = f"{self.trained:,} to train on, {self.held_out:,} held out"
        counts += f", {left_out:,} left out: {reasons}" if left_out else ""
        lines = {
            "format": "; ".join(f"{how} ({n:,} file{'s' * (n != 1)})" for how, n in self.readings.items()),
            "held out": _some(self.held_out_files),
            "left out": _some(self.left_out_files),
            "documents": f"{self.trained + self.held_out + left_out:,}: {counts}",
            "note": self.note,
        }
        return {subject: line for subject, line in lines.items() if line}


def _some(files: Sequence[str]) -> str:
    more = len(files) - _NAMED_FILES
    return ", ".join(files[:_NAMED_FILES]) + (f" and {more:,} more files" if more > 0 else "")
