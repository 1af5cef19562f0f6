"""The records of a data set, file by file, before any chat template; and how they are read from the user's files."""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from typing import Protocol

from msgspec import Struct

from fedgpt2.config import DataSource
from fedgpt2.data.files.held_out_files import splits_in, splits_with_sheets
from fedgpt2.data.files.held_out_names import Split, splits_by_words
from fedgpt2.data.files.listing import ListedFile, Listing
from fedgpt2.data.files.opening import check_files, how_read, opened_file, with_sheets
from fedgpt2.data.formats import format_of
from fedgpt2.data.formats.open_file import Batch, OpenFile
from fedgpt2.data.page_source import SourceFile
from fedgpt2.data.reading_rules import Rules

OnRead = Callable[[int], None]  # gets the number of a file's bytes whenever some were read


class Heading(Struct, frozen=True):
    """What is known of a file or a sheet before it is read."""

    path: str
    sheet: str
    size: int  # bytes of the file
    split: Split
    mentioned: Split  # the split that the words in its name suggest


class Contents(Struct, frozen=True):
    """The files and sheets of a data set."""

    headings: list[Heading]
    left_out: list[str] = []  # sheets, each with the reason
    has_own_validation: bool = False  # see `Listing.validation`


class Findings(Struct, frozen=True):
    """What a reader has found beside the documents; `OpenFile` explains the fields."""

    how: str = ""  # see `how_read`
    layouts: list[str] = []
    columns: list[str] = []
    unread: dict[str, int] = {}
    changes: dict[str, int] = {}
    split_columns: list[str] = []  # that mark rows as held out
    clean_forms: tuple[SourceFile, ...] = ()  # the one to list comes first
    further_rules: bool = False
    has_reasoning: bool = False
    has_free_header: bool = False


@dataclass(frozen=True)
class Table:
    """An open file or sheet."""

    name: str  # for messages
    rules: Rules
    batches: Iterator[Batch]
    findings: Callable[[], Findings]  # once the batches are read
    changes: Counter[str] = field(default_factory=Counter)  # for the remarks of whoever reads the batches


class Records(Protocol):
    """The records of a data set. All methods raise CorpusError."""

    @property
    def contents(self) -> Contents:
        """Its files and sheets."""

    def open(self, number: int, on_read: OnRead = ...) -> AbstractContextManager[Table]:
        """Open the file or sheet with this place among the headings."""


class FileRecords:
    """The `Records` of the user's files. Also raises UsageError for a wrong setting."""

    def __init__(self, listing: Listing, config: DataSource, rules: Rules) -> None:
        self.config = config
        self.rules = rules
        self.listing, left_out = self._with_sheets(listing)
        files = self.listing.files
        splits = zip(splits_in(self.listing, config), splits_with_sheets(files, splits_by_words), strict=True)
        headings = [
            Heading(file.path, file.sheet.name if file.sheet else "", file.size, *of_file)
            for file, of_file in zip(files, splits, strict=True)
        ]
        self.contents = Contents(headings, left_out, bool(listing.validation))

    def _with_sheets(self, listing: Listing) -> tuple[Listing, list[str]]:
        check_files(listing, self.config, self.rules)
        return with_sheets(listing, self.config, self.rules)

    def open(self, number: int, on_read: OnRead = lambda _: None) -> AbstractContextManager[Table]:
        """See `Records`. A refusal within the block gets the advice that works."""
        return self._table(self.listing.files[number], on_read)

    @contextmanager
    def _table(self, listed: ListedFile, on_read: OnRead) -> Iterator[Table]:
        with opened_file(self.listing, listed, self.config, self.rules, on_read) as file:
            kind = format_of(file)
            yield Table(file.name, self.rules, kind.read(file), lambda: findings_of(file, how_read(file, kind), listed))
        if listed.sheet:  # it was not read through `on_read`
            on_read(listed.size)


def findings_of(file: OpenFile, how: str, listed: ListedFile) -> Findings:
    """Return the findings of a file that has been read."""
    # scheme 1 reads UTF-8 with a byte order mark rightly, and lists it as it is
    as_it_is = not file.compression and file.head.startswith("\ufeff".encode())
    return Findings(
        how=how,
        layouts=list(file.layouts),
        columns=list(file.columns),
        unread=dict(file.unread),
        changes=dict(file.changes),
        split_columns=list(file.split_columns.holding_out),
        clean_forms=tuple(sorted(file.clean_forms, key=lambda form: not as_it_is or form.size != listed.size)),
        further_rules=file.further_rules,
        has_reasoning=file.has_reasoning,
        has_free_header=file.has_free_header,
    )


def tables_of(records: Records) -> Iterator[AbstractContextManager[Table]]:
    """Yield all files and sheets in their order, each to be opened by `with`."""
    return map(records.open, range(len(records.contents.headings)))
