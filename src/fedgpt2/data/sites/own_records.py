"""Read the files of a protected site into records, each with the person whom its owner has named. Blocking."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby, zip_longest
from typing import NamedTuple

import msgspec

from fedgpt2.config import DataSource
from fedgpt2.config.data import NO_FILES, NO_PERSON
from fedgpt2.data.files.held_out_files import separate_splits
from fedgpt2.data.files.held_out_names import Split
from fedgpt2.data.files.opening import check_files, how_read, opened_file, with_sheets
from fedgpt2.data.formats import FORMATS, format_of
from fedgpt2.data.formats.encodings import with_line_feeds
from fedgpt2.data.formats.framing import FORMAT_OF_SUFFIX
from fedgpt2.data.formats.lone_records import message_ids
from fedgpt2.data.formats.open_file import Document, Format, LongDocument, OpenFile
from fedgpt2.data.preparation.rendering import without_surrogates
from fedgpt2.data.preparation.user_files import Files
from fedgpt2.data.reading_report import Account
from fedgpt2.data.sites.persons import person_of
from fedgpt2.data.sites.sealed_set import PERSON, Record, SealedSet, seal
from fedgpt2.data.sites.separate_records import separate_records
from fedgpt2.errors import CorpusError, UnreadableTextError, UsageError
from fedgpt2.model.chat.messages import Chat, Use
from fedgpt2.model.chat.template import plain_template
from fedgpt2.terminal import escaped

_NAME_COLUMNS = "name its columns with --data.column, or with --data.question and --data.answer"
_ORDER_MESSAGES = "give each conversation an id of its own, and number its messages in a column turn"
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
    if files.listing.doubt:
        raise UnreadableTextError(f"{config.source}: {files.listing.doubt}")
    rules = replace(files.rules, template=plain_template(), rows_apart=True)
    check_files(files.listing, files.config, rules)
    listing, _ = with_sheets(files.listing, files.config, rules)
    entries: list[Entry] = []
    readings: Counter[str] = Counter()
    unread: Counter[str] = Counter()
    changes: Counter[str] = Counter()
    nouns = set()
    spellings: dict[str, str] = {}
    conversations: dict[str, str] = {}  # the file of each id
    for listed, split in zip(listing.files, separate_splits(listing, files.config), strict=True):
        with opened_file(listing, listed, files.config, rules, lambda _size: None) as file:
            kind = format_of(file)
            if kind is FORMATS["tokens"]:
                raise CorpusError(
                    f"{file.name}: a protected site reads no tokens; name the text that they were made from"
                )
            is_text = kind is FORMATS["text"]
            nouns |= {config.record or "file"} if is_text else set()
            suffix = f" of {file.name}" if len(listing.files) > 1 else ""
            for entry in _of_text(file, suffix) if is_text else _of_table(file, kind, suffix, unread, spellings):
                if not is_text:
                    nouns.add("conversation" if entry.rows and message_ids(entry.rows[0], config) else "record")
                _check_in_one_file(entry, file, conversations)
                entries.append(entry if split is Split.TRAIN else entry._replace(is_held_out=True))
            readings[how_read(file, kind)] += 1
            unread += file.outside
            changes += file.changes
    if config.record and config.record not in nouns:
        raise UsageError(f"--data.record {config.record}: {config.source} has no text file; leave that flag out")
    person = config.person_column.strip().casefold()
    further = {name: count for name, count in unread.items() if name.strip().casefold() != person}
    if further and not config.person:
        raise UnitNotNamedError(config.source, list(further))
    account = Account(readings=readings, unread=further, changes=changes)
    # Only a flag ends the draws. If the files could, one record would decide the side of all others.
    return OwnRecords(entries, _noun(config, nouns), config.held_out in ("", NO_FILES), account)


def _check_in_one_file(entry: Entry, file: OpenFile, conversations: dict[str, str]) -> None:
    """Note the id of a conversation of messages. Raises CorpusError if another file has it too."""
    ids = message_ids(entry.rows[0], file.config) if entry.rows and not entry.person else None
    if ids and ids.conversation and (first := conversations.setdefault(ids.conversation, file.name)) != file.name:
        raise CorpusError(
            f"{first} and {file.name} both have the conversation {escaped(ids.conversation[:40])}, whose parts would "
            "be protected apart; name the column of these ids, or that of their persons, with --data.person"
        )


def _noun(config: DataSource, nouns: set[str]) -> str:
    """Return what a unit is, from the `nouns` of all records. Raises CorpusError if one record could change that."""
    if config.person_column:
        return PERSON
    if len(nouns) > 1:
        raise CorpusError(
            f"{config.source} has {' and '.join(f'{noun}s' for noun in sorted(nouns))}, but a protected site has one "
            "kind of unit; write all as records of a table or of JSON, or name their persons with --data.person"
        )
    return next(iter(nouns), "record")


def _of_text(file: OpenFile, suffix: str) -> Iterator[Entry]:
    """Yield a text file as one record, or as `--data.record` says. `suffix`: the end of each place."""
    config = file.config
    if config.person_column:
        raise UsageError(
            f"--data.person {config.person}: {file.name} is plain text, which has no columns; "
            "write its records as a table with that column, or leave that flag out"
        )
    if file.suffix in FORMAT_OF_SUFFIX:
        raise CorpusError(
            f"{file.name}: a protected site does not read a table as plain text, since its rows are the records; "
            "leave out --data.format, and name the text with --data.column"
        )
    if config.record:
        parts = []
        numbered = enumerate("".join(file.text()).split("\n"), 1)
        for has_text, run in groupby(numbered, lambda each: bool(each[1].strip())):
            lines = [(f"line {number}{suffix}", line) for number, line in run if has_text]
            if lines and config.record == "paragraph":
                lines = [(lines[0][0], "\n".join(line for _, line in lines))]
            parts += lines
    else:
        parts = [(file.name, "".join(file.text()))]
    for place, text in parts:
        if content := _content(text):
            yield Entry(Record(content, place=place), "", is_held_out=False, rows=())


def _of_table(
    file: OpenFile, kind: Format, suffix: str, unread: Counter[str], spellings: dict[str, str]
) -> list[Entry]:
    """Return the records of a table or a JSON file, and count their `unread` columns.

    `suffix`: the end of a place. `spellings`: see `person_of`.
    """
    config = file.config
    usual = [document for batch in kind.read(file) if not isinstance(batch, LongDocument) for document in batch]
    entries: list[Entry] = []
    units: dict[int, object] = {}  # of the JSON values that hold several rows
    for rows, lone in separate_records(file):
        unread.update(lone.unread)
        if not (content := _content(lone.document)):
            continue
        where = f"{file.name}: {rows[0].place}"
        values = [row.value for row in rows if isinstance(row.value, dict)]
        person = (
            person_of([*values, file.around], config.person_column, where, spellings) if config.person_column else ""
        )
        unit = person or len(entries)
        if any(row.origin and units.setdefault(row.origin, unit) != unit for row in rows):
            raise UnreadableTextError(
                f"{where} holds several records, which would be protected apart; name with --data.person a key that "
                "they share, or write each as a record of its own"
            )
        is_marked = lone.is_held_out and not config.held_out
        file.changes[_MARKED] += is_marked
        entries.append(Entry(Record(content, lone.has_reasoning, rows[0].place + suffix), person, is_marked, values))
    if not config.wanted:
        _check_as_usual(file, entries, usual)
    return entries


def _check_as_usual(file: OpenFile, entries: Sequence[Entry], usual: Sequence[Document]) -> None:
    """Raise UnreadableTextError unless the records are the documents that the detected layout gives.

    The guarantee does not need this. But the owner is shown that layout, and a guess from one record is often wrong.
    """
    for entry, content in zip_longest(entries, filter(None, map(_content, usual))):
        if entry is None or entry.record.content != content:
            is_message = entry and entry.rows and message_ids(entry.rows[0], file.config)
            raise UnreadableTextError(
                f"{file.name}: {entry.record.place.partition(' of ')[0] if entry else 'a record at its end'} is read "
                "otherwise by itself than among the others, which a protected site does not allow; "
                f"{_ORDER_MESSAGES if is_message else _NAME_COLUMNS}"
            )


def _content(document: Document) -> str | Chat:
    if isinstance(document, str):
        return with_line_feeds(without_surrogates(str(document))).strip()
    # Layouts differ in how they mark the other roles, and a record must be the same in all of them.
    messages = [
        each if each.role == "assistant" else msgspec.structs.replace(each, use=Use.CONTEXT)
        for each in document.messages
    ]
    return Chat(messages, document.tools, document.variables)
