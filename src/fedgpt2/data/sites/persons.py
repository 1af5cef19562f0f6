"""Find the person to whom a protected site's row belongs, and the columns that may name persons. No I/O."""

import re
from collections import Counter, defaultdict
from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from fedgpt2.config.data import NO_PERSON
from fedgpt2.data.formats.record_values import Record, as_text, is_missing
from fedgpt2.errors import CorpusError
from fedgpt2.terminal import escaped, shell_flags

_MIN_IDS = 20  # different values; a column with fewer has categories
_MOST_WORDS = 5  # of a name
_DAY = r"(0?[1-9]|[12]\d|3[01])"  # or a month
_DATE = rf"(19|20)\d\d[-/.]{_DAY}[-/.]{_DAY}|{_DAY}[-/.]{_DAY}[-/.](19|20)?\d\d"
_NO_ID = re.compile(rf"({_DATE})([ t].*)?|\d\d?:\d\d.*|-?\d{{0,3}}[.,]\d+")  # dates, times and measures
_OF_PERSONS = re.compile(r"(\b|_)id(\b|_)|[a-z]Id\b|(?i:patient|person|user|customer|client|member|birth|dob\b)")
_SHOWN_COLUMNS = 12


def person_of(records: Sequence[Record], column: str, where: str) -> str:
    """Return the id of the person whom the `records` of one row name in `column`, in one spelling.

    `where`: the row's file and place, for messages. Raises CorpusError unless they name exactly one.
    """
    wanted = column.strip().casefold()
    cells = [cell for record in records for cell in _cells(record)]
    found = {_spelt(value) for name, value in cells if name.strip().casefold() == wanted} - {""}
    if len(found) == 1:
        return found.pop()
    if found:
        raise CorpusError(f"{where} has several persons in {column}; name there the one whom the conversation is about")
    names = ", ".join(list(dict.fromkeys(name for name, _ in cells))[:_SHOWN_COLUMNS]) or "none"
    raise CorpusError(
        f"{where} has no person in the column {column} (its columns: {escaped(names)}); give each row the id of its "
        "person, or name another column with --data.person"
    )


@dataclass
class FurtherColumns:
    """Counts the rows that have each value of the columns that are not read."""

    _values: defaultdict[str, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))

    def add(self, records: Sequence[Record], unread: Container[str]) -> None:
        """Count the `records` of one row, which differs from all others. `unread`: the names of further columns."""
        further = ({name: value for name, value in record.items() if name in unread} for record in records)
        for name, value in {(name, _spelt(value)) for record in further for name, value in _cells(record)}:
            if value:
                self._values[name][value] += 1

    def check(self, source: str) -> None:
        """Raise CorpusError if a column may name persons, of whom some have several rows."""
        suspects = sorted(name for name, counts in self._values.items() if _repeats_like_ids(name, counts))
        if not suspects:
            return
        name = max(suspects, key=lambda each: len(self._values[each]))
        counts = self._values[name]
        others = f" (or {escaped(', '.join(each for each in suspects if each != name))})" if len(suspects) > 1 else ""
        raise CorpusError(
            f"{source}: the column {escaped(name)} has {len(counts):,} values in {counts.total():,} rows; "
            f"if it{others} names persons, protect each with all their rows by {shell_flags({'--data.person': name})}, "
            f"and otherwise add --data.person {NO_PERSON}"
        )


def _repeats_like_ids(name: str, counts: Counter[str]) -> bool:
    short = [value for value in counts if len(value.split()) <= _MOST_WORDS]
    ids = short if _OF_PERSONS.search(name) else [value for value in short if not _NO_ID.fullmatch(value)]
    return len(ids) >= max(_MIN_IDS, len(counts) / 2) and max(counts.values()) > 1


def _cells(record: Record, prefix: str = "") -> Iterator[tuple[str, object]]:
    """Yield the single values of a record by their names; that of a nested one is such as `meta.user`."""
    for name, value in record.items():
        if isinstance(value, Mapping):
            yield from _cells(value, f"{prefix}{name}.")
        elif not isinstance(value, list | tuple):
            yield f"{prefix}{name}", value


def _spelt(value: object) -> str:
    """Return an id as it is in every format: a spreadsheet drops the zeros of 007, and pandas writes 7.0."""
    if is_missing(value):
        return ""
    text = " ".join((value.hex() if isinstance(value, bytes) else as_text(value)).casefold().split())
    return re.sub(r"^0*(\d+?)(\.0)?$", r"\1", text)
