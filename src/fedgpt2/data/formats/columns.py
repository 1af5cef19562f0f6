"""Find the column with the text, or the columns with a conversation, among those of a file's records."""

from collections.abc import Sequence
from statistics import fmean

from fedgpt2.data.formats.base import AS_TEXT, OpenFile
from fedgpt2.data.formats.layouts import Columns, Layout, Turns, layout_of, named_layout, turns_of
from fedgpt2.errors import Remedy, UnreadableTextError

__all__ = ["SAMPLE_ROWS", "USUAL_NAMES", "choose_column", "find_layout"]

SAMPLE_ROWS = 200  # records by which the column is chosen
USUAL_NAMES = ("content", "text")
_LEAST_CHARACTERS = 20  # of prose, on average
_MOST_TRIED = 3  # columns


def find_layout(file: OpenFile, columns: Columns) -> Layout | Turns | None:
    """Return the layout of conversations that `--data.column` names, or that records without a text column have.

    It is told to `file`.
    """
    layout: Layout | Turns | None
    if file.config.column:
        layout = named_layout(file.config.column, columns)
    else:
        has_text = any(name.lower() in USUAL_NAMES and _strings(values) for name, values in columns.items())
        layout = turns_of(columns) or (None if has_text else layout_of(columns))
    if layout is None or not file.new_rule():
        return None
    file.layouts.setdefault(" + ".join(layout.columns) or "lists of messages")
    return layout


def choose_column(file: OpenFile, columns: Columns, *, binary: bool = False) -> str:
    """Choose `--data.column`, else the column with a usual name, else the only one with prose; tell it to `file`.

    Raises UnreadableTextError, with the names to choose from, unless exactly one fits. `binary`: the file is no text.
    """
    wanted = file.config.column
    fitting = [name for name in columns if name == wanted] if wanted else _candidates(columns)
    if len(fitting) == 1:
        file.columns.setdefault(fitting[0])
        return fitting[0]
    longest = sorted(
        fitting or filter(lambda name: _strings(columns[name]), columns), key=lambda name: -_size(columns[name])
    )
    likely = [name for name in longest if name.lower() == wanted.lower()] + longest[:_MOST_TRIED]
    remedies = [Remedy("column", name, "choose one with {}") for name in likely]
    if fitting:
        pair = Remedy("column", ",".join(fitting), "read them as question and answer with {}")
        raise UnreadableTextError(f"{file.name}: text in {', '.join(fitting)[:300]}", remedies=[*remedies, pair])
    raise UnreadableTextError(
        f"{file.name}: no text column{wanted and ' '}{wanted}, it has {', '.join(columns)[:300] or 'none'}",
        remedies=remedies if binary else [*remedies, AS_TEXT],
    )


def _strings(values: Sequence[object]) -> list[str]:
    return [each for each in values if isinstance(each, str) and each]


def _size(values: Sequence[object]) -> int:
    return len(str(values))


def _candidates(columns: Columns) -> list[str]:
    texts = {name: _strings(values) for name, values in columns.items()}
    usual = [name for name in columns if name.lower() in USUAL_NAMES]
    if usual or len(columns) == 1:
        return [name for name in usual if texts[name]] or usual or list(columns)
    prose = [name for name, values in texts.items() if values and _is_prose(values)]
    largest = max(columns, key=lambda name: _size(columns[name]), default=None)
    return prose if len(prose) > 1 or prose == [largest] else []  # not a title beside a list of paragraphs


def _is_prose(values: Sequence[str]) -> bool:
    """Whether most values have several words, or a script that may have no spaces, unlike ids, dates and URLs."""
    wordy = sum(len(value.split(maxsplit=2)) > 2 or not value.isascii() for value in values)
    return (
        2 * wordy >= len(values) and fmean(len(value.encode(errors="replace")) for value in values) >= _LEAST_CHARACTERS
    )
