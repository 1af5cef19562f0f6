"""A protected site's data as units, of which none has any effect on another (data scheme 6). Blocking.

A *row* is a conversation, or a piece of plain text with at most `PIECE_BYTES`. Its *key* follows from what was written:
the text, or the questions of the conversation. A *unit* is what the guarantee hides: all rows with one key, or with
`--data.person` all rows of one person. Nothing here depends on anything that a host chooses.

No row may affect another, and nothing that the host sees may depend on one: no error, refusal, length or progress.
All hashes here could confirm a guess of the text, so never send them.
"""

import json
import re
import unicodedata
from bisect import bisect
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import accumulate, pairwise

import blake3
import msgspec

from fedgpt2.config import DataSource
from fedgpt2.config.data import OFF
from fedgpt2.data.files.held_out_files import splits_in
from fedgpt2.data.files.held_out_names import Split
from fedgpt2.data.files.opening import check_files, how_read, opened_file, with_sheets
from fedgpt2.data.formats import FORMATS, format_of
from fedgpt2.data.formats.open_file import Document, LongDocument, OpenFile, is_marked_held_out
from fedgpt2.data.formats.record_values import Record, is_missing
from fedgpt2.data.held_out_rows import draw_of, keys_of, text_key
from fedgpt2.data.preparation.rendering import without_surrogates
from fedgpt2.data.preparation.spool import parts_of
from fedgpt2.data.preparation.user_files import Files
from fedgpt2.data.reading_report import Account
from fedgpt2.data.sites.persons import FurtherColumns, person_of
from fedgpt2.errors import CorpusError
from fedgpt2.model.chat.messages import Chat, Use
from fedgpt2.model.chat.template import plain_template

PIECE_BYTES = 1000  # so that a piece fits into a context of 1,024 tokens with any byte-level tokeniser
PROTECTED_SHARE = 0.05  # of the units are held out; they decide nothing, and all that train help against the noise
_BREAKS = (rb"\n", rb" ", rb"[^\x80-\xbf]")  # before which text is cut, the best first
_AROUND = 16  # bytes on each side of a break, whose hash decides whether it is used
_TABLES = (".csv", ".tsv", ".tab", ".json", ".jsonl", ".ndjson")
_MARKED = "rows are held out, as they are marked as test or validation data; --data.held_out none ignores that"


@dataclass(frozen=True)
class Row:
    """A row as it was read."""

    content: Document  # without its records
    records: Sequence[Record] = ()  # from which it was read, with all columns; none in a text file
    has_reasoning_column: bool = False  # see `Layout.reasoning`

    @property
    def written(self) -> str:
        """Its text, or its questions. Answers, system messages and further keys have no part."""
        return " ".join(self._texts)

    @property
    def _texts(self) -> list[str]:
        content = self.content
        return [content] if isinstance(content, str) else [m.content for m in content.messages if m.role == "user"]

    @cached_property
    def key(self) -> bytes:
        """A hash of what was `written`, whatever its letter case and its spaces are."""
        return _hash("text", _folded(self.written))

    @cached_property
    def digest(self) -> bytes:
        """A hash of the whole content, the same in every format and place."""
        value: object = self.content
        if isinstance(value, Chat):
            value = {"messages": value.messages, "tools": value.tools, "variables": value.variables, "place": ""}
        return blake3.blake3(json.dumps(msgspec.to_builtins(value), sort_keys=True).encode()).digest(16)

    @cached_property
    def record_key(self) -> bytes:
        """A hash of all values of its records, which is the same whichever of them are read."""
        return _record_key(self.records) if self.records else self.digest

    @cached_property
    def text_lengths(self) -> dict[bytes, int]:
        """The characters of its text, or of each piece of its questions, by the `key` that this would have alone."""
        return {_hash("text", _folded(piece)): len(piece) for text in self._texts for piece in pieces_of(text)}

    @cached_property
    def question_keys(self) -> set[bytes]:
        """The `key` that each of its questions would have alone."""
        return {_hash("text", _folded(text)) for text in self._texts}

    @cached_property
    def part_keys(self) -> set[bytes]:
        """The keys of its single questions, pieces and records. Another reading may make rows of these."""
        records = (_record_key([each]) for each in self.records)
        return {*self.question_keys, *self.text_lengths, *records} - {self.key, self.record_key}

    @cached_property
    def earlier_keys(self) -> set[bytes]:
        """The keys that a conversation had before its last turns, back to half of its length."""
        beginnings = list(accumulate(self._texts, "{} {}".format))
        return {_hash("text", _folded(each)) for each in beginnings[:-1] if 2 * len(each) > len(beginnings[-1])}


@dataclass(frozen=True)
class Unit:
    """Rows that are clipped together, count once, lie on one side of the split, and share one budget."""

    key: bytes  # of its person, or else of all its rows
    read: Sequence[Row]  # with the equal ones
    is_held_out: bool = False

    @cached_property
    def rows(self) -> list[Row]:
        """Its different rows, in an order that follows from their content."""
        different = {row.digest: row for row in reversed(self.read)}
        return [different[digest] for digest in sorted(different)]

    @property
    def is_person(self) -> bool:
        """Whether its key is that of an id."""
        return self.key not in (self.read[0].key, self.read[0].digest)

    @cached_property
    def digest(self) -> bytes:
        """A hash that changes with any of its rows; for a single one, it is that row's."""
        digests = [row.digest for row in self.rows]
        return digests[0] if len(digests) == 1 else blake3.blake3(b"".join(digests)).digest(16)


@dataclass(frozen=True)
class Units:
    """The files of a site."""

    all: Sequence[Unit]  # in the order of their keys
    are_persons: bool = False
    account: Account = field(default_factory=Account)  # of the formats and columns, without numbers of documents

    @property
    def training(self) -> list[Unit]:
        """Those that are not held out."""
        return [unit for unit in self.all if not unit.is_held_out]

    @property
    def noun(self) -> str:
        """What one of them is called."""
        return "person" if self.are_persons else "row"


def read_units(config: DataSource) -> Units:
    """Read the files of a protected site. Raises CorpusError or UsageError.

    A unit is held out if a validation file has one of its rows. Without such files, it is if the hash of its person or
    its question says so, at every site alike. It also is if a column such as `split` marks one of its rows; that does
    not end the draws, or one row would decide the side of all others.
    """
    files = Files.of(config, lambda _share: None)
    rules = replace(files.rules, template=plain_template(), rows_apart=True)
    check_files(files.listing, files.config, rules)
    listing, _ = with_sheets(files.listing, files.config, rules)
    splits = splits_in(listing, files.config)
    reader = _Reader(config, is_split_here=config.held_out != OFF and set(splits) == {Split.TRAIN})
    for listed, split in zip(listing.files, splits, strict=True):
        with opened_file(listing, listed, files.config, rules, lambda _size: None) as file:
            reader.add(file, split)
    return reader.units()


class _Reader:
    """Sorts the rows of a site's files into units."""

    def __init__(self, config: DataSource, *, is_split_here: bool) -> None:
        self._config = config
        self._is_split_here = is_split_here
        self._rows: defaultdict[bytes, list[Row]] = defaultdict(list)
        self._held_out: set[bytes] = set()
        self._further = FurtherColumns()
        self._records: set[bytes] = set()
        self._readings: Counter[str] = Counter()
        self._unread: Counter[str] = Counter()
        self._changes: Counter[str] = Counter()

    def add(self, file: OpenFile, split: Split) -> None:
        kind = format_of(file)
        if kind is FORMATS["text"] and file.config.format and file.suffix in _TABLES:
            raise CorpusError(
                f"{file.name}: a protected site keeps a budget for each record, so it does not read a table as plain "
                "text; leave out --data.format, and name the text with --data.column"
            )
        for batch in kind.read(file):
            for document in ["".join(batch.parts)] if isinstance(batch, LongDocument) else batch:
                is_marked = is_marked_held_out(document) and not self._config.held_out
                for row in _rows_of(document, has_reasoning_column=file.has_reasoning):
                    self._add_row(row, file, is_named=is_marked or split is not Split.TRAIN)
                if is_marked:
                    self._changes[_MARKED] += 1
        self._readings[how_read(file, kind)] += 1
        self._unread += file.unread
        self._changes += file.changes

    def _add_row(self, row: Row, file: OpenFile, *, is_named: bool) -> None:
        """`is_named`: whether the name of its file, or a column of its own, holds it out."""
        if column := self._config.person_column:
            place = row.content.place if isinstance(row.content, Chat) else f"the row {row.content[:40]!r}"
            key = _hash("person", person_of(row.records, column, f"{file.name}: {place}"))
            draw = int.from_bytes(key[:8], "little")
        else:
            key = row.key
            draw = keys_of(row.content).question if isinstance(row.content, Chat) else text_key(row.content.encode())
        if not self._config.person and row.record_key not in self._records:
            self._records.add(row.record_key)
            self._further.add(row.records, file.unread)
        self._rows[key].append(row)
        if is_named or (self._is_split_here and draw_of(draw) < PROTECTED_SHARE):
            self._held_out.add(key)

    def units(self) -> Units:
        self._further.check(self._config.source)
        person = self._config.person_column.casefold()
        unread = {name: count for name, count in self._unread.items() if name.casefold() != person}
        return Units(
            [Unit(key, self._rows[key], key in self._held_out) for key in sorted(self._rows)],
            are_persons=bool(person),
            account=Account(readings=self._readings, unread=unread, changes=self._changes),
        )


def _rows_of(document: Document, *, has_reasoning_column: bool) -> Iterator[Row]:
    records = getattr(document, "records", ())
    if isinstance(document, Chat):
        # Layouts differ in how they mark the other roles, and a row must be the same in all of them.
        messages = [
            each if each.role == "assistant" else msgspec.structs.replace(each, use=Use.CONTEXT)
            for each in document.messages
        ]
        yield Row(msgspec.structs.replace(document, messages=messages, records=()), records, has_reasoning_column)
        return
    yield from (Row(piece, records) for piece in pieces_of(document))


def pieces_of(text: str) -> Iterator[str]:
    """Yield the rows of a plain text."""
    for part in parts_of(without_surrogates(text)):
        yield from filter(str.strip, map(bytes.decode, _pieces(part.strip().encode(), _BREAKS)))


def _pieces(text: bytes, breaks: Sequence[bytes]) -> Iterator[bytes]:
    """Cut UTF-8 at its breaks, in the order of the hashes of their surroundings, wherever a piece is still too long.

    So an edit changes only the pieces near it. Cuts at fixed distances would make new rows of all the text after it.
    """
    if len(text) <= PIECE_BYTES:
        yield text
        return

    def rank(place: int) -> bytes:
        return blake3.blake3(text[max(0, place - _AROUND) : place + _AROUND]).digest(8)

    cuts = [0, len(text)]
    for place in sorted((found.start() for found in re.finditer(breaks[0], text) if found.start()), key=rank):
        index = bisect(cuts, place)
        if cuts[index] - cuts[index - 1] > PIECE_BYTES:
            cuts.insert(index, place)
    for start, stop in pairwise(cuts):
        yield from _pieces(text[start:stop], breaks[1:])


def _record_key(records: Sequence[Record]) -> bytes:
    values = (value for record in records for value in record.values() if not is_missing(value))
    return _hash("record", sorted(map(str, values)))


def _folded(text: str) -> str:
    return " ".join(unicodedata.normalize("NFC", text).casefold().split())


def _hash(kind: str, value: str | Iterable[str]) -> bytes:
    return blake3.blake3(json.dumps([kind, value]).encode()).digest(16)
