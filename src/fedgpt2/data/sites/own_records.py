"""Read the files of a protected site into records, each with the person whom its owner has named. Blocking."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import msgspec

from fedgpt2.config import DataSource
from fedgpt2.config.data import NO_FILES, NO_PERSON
from fedgpt2.data.files.held_out_files import splits_in
from fedgpt2.data.files.held_out_names import Split
from fedgpt2.data.files.opening import check_files, how_read, opened_file, with_sheets
from fedgpt2.data.formats import FORMATS, format_of
from fedgpt2.data.formats.encodings import with_line_feeds
from fedgpt2.data.formats.open_file import Document, LongDocument, OpenFile, is_marked_held_out
from fedgpt2.data.preparation.rendering import without_surrogates
from fedgpt2.data.preparation.user_files import Files
from fedgpt2.data.reading_report import Account
from fedgpt2.data.sites.persons import person_of
from fedgpt2.data.sites.sealed_set import PERSON, Record, SealedSet, seal
from fedgpt2.errors import CorpusError, UsageError
from fedgpt2.model.chat.messages import Chat, Use
from fedgpt2.model.chat.template import plain_template
from fedgpt2.terminal import escaped

_TABLES = (".csv", ".tsv", ".tab", ".json", ".jsonl", ".ndjson")
_MARKED = "records are held out, as they are marked as test or validation data; --data.held_out none ignores that"
_SHOWN_COLUMNS = 12


class UnitNotNamedError(UsageError):
    """Records have columns that are not read, and their owner has not said whether one of these names persons."""

    def __init__(self, source: str, columns: Sequence[str]) -> None:
        self.columns = columns
        self.finding = f"{source} has further columns ({escaped(', '.join(columns[:_SHOWN_COLUMNS]))})"
        super().__init__(
            f"{self.finding}, so name the unit of privacy: if a column says whom a record is about, add --data.person "
            f"COLUMN; if each record is about somebody else, add --data.person {NO_PERSON}"
        )


class Entry(NamedTuple):
    """A record with what else its file says of it."""

    record: Record
    person: str  # the id; empty without `--data.person`
    is_held_out: bool  # by the name of its file, or by a column such as `split`
    rows: Sequence[Mapping[str, object]]  # from which it was read, with all columns; none in a text file


@dataclass(frozen=True)
class OwnRecords:
    """The files of a protected site, as they are now."""

    entries: Sequence[Entry]
    noun: str  # see `SealedSet`
    draws: bool  # see `seal`
    account: Account  # of the formats and columns, without numbers of documents

    def sealed(self) -> SealedSet:
        """Return their units."""
        return seal((entry[:3] for entry in self.entries), self.noun, draws=self.draws)


def read_records(config: DataSource) -> OwnRecords:
    """Read the files that `config` names. Raises CorpusError, UnitNotNamedError or another UsageError."""
    files = Files.of(config, lambda _share: None)
    rules = replace(files.rules, template=plain_template(), rows_apart=True)
    check_files(files.listing, files.config, rules)
    listing, _ = with_sheets(files.listing, files.config, rules)
    entries: list[Entry] = []
    readings: Counter[str] = Counter()
    unread: Counter[str] = Counter()
    changes: Counter[str] = Counter()
    for listed, split in zip(listing.files, splits_in(listing, files.config), strict=True):
        with opened_file(listing, listed, files.config, rules, lambda _size: None) as file:
            entries += _entries(file, is_held_out=split is not Split.TRAIN)
            readings[how_read(file, format_of(file))] += 1
            unread += file.unread
            changes += file.changes
    person = config.person_column.casefold()
    further = {name: count for name, count in unread.items() if name.casefold() != person}
    if further and not config.person:
        raise UnitNotNamedError(config.source, list(further))
    account = Account(readings=readings, unread=further, changes=changes)
    # Only a flag ends the draws. If the files could, one record would decide the side of all others.
    return OwnRecords(
        entries, PERSON if person else config.record or "record", config.held_out in ("", NO_FILES), account
    )


def _entries(file: OpenFile, *, is_held_out: bool) -> Iterator[Entry]:
    config = file.config
    kind = format_of(file)
    if kind is FORMATS["text"] and config.format and file.suffix in _TABLES:
        raise CorpusError(
            f"{file.name}: a protected site keeps a budget for each record, so it does not read a table as plain "
            "text; leave out --data.format, and name the text with --data.column"
        )
    for batch in kind.read(file):
        for document in ["".join(batch.parts)] if isinstance(batch, LongDocument) else batch:
            rows = getattr(document, "records", ())
            place = getattr(document, "place", "")
            record = Record(_content(document), file.has_reasoning, place)
            if not record.content:
                continue
            person = person_of(rows, config.person_column, f"{file.name}: {place}") if config.person_column else ""
            is_marked = is_marked_held_out(document) and not config.held_out
            file.changes[_MARKED] += is_marked
            yield Entry(record, person, is_held_out or is_marked, rows)


def _content(document: Document) -> str | Chat:
    if isinstance(document, str):
        return with_line_feeds(without_surrogates(str(document))).strip()
    # Layouts differ in how they mark the other roles, and a record must be the same in all of them.
    messages = [
        each if each.role == "assistant" else msgspec.structs.replace(each, use=Use.CONTEXT)
        for each in document.messages
    ]
    return Chat(messages, document.tools, document.variables)
