"""Open the listed files and their sheets for reading. A refusal gets advice that is known to work."""

import glob
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import lru_cache, partial
from pathlib import PurePosixPath

from fedgpt2.config import DataSource
from fedgpt2.data.files.listing import ListedFile, Listing
from fedgpt2.data.files.refusal_advice import with_advice
from fedgpt2.data.formats import format_of, workbook
from fedgpt2.data.formats.open_file import Format, OpenFile, within_limits
from fedgpt2.data.formats.sheets.cells import ChosenSheet, Grid, Sheet
from fedgpt2.data.formats.sheets.names import Place
from fedgpt2.data.reading_rules import Rules
from fedgpt2.errors import UnreadableTextError
from fedgpt2.terminal import shell_flags

_LEAST_ADVISED = 10_000  # bytes of files, perhaps compressed; smaller ones describe a text, and are none


def how_read(file: OpenFile, kind: Format) -> str:
    """Describe the format and the columns of a file that has been read."""
    encoding = "" if kind.binary or file.encoding == "utf-8" else f" in {file.encoding}"
    template = "the plain" if file.rules.template and file.rules.template.built_in else "the model's"
    parts = [f"{kind.title}{encoding}{file.compression and ' under '}{file.compression}"]
    parts += [f"column {' or '.join(file.columns)}"] * bool(file.columns)
    rendered = "" if file.rules.rows_apart else f" in {template} chat template"  # a site's terms name it
    layouts = (
        f"the column {name}" if name.lower() in ("conversation", "conversations") else name for name in file.layouts
    )
    parts += [f"conversations of {' or '.join(layouts)}{rendered}"] * bool(file.layouts)
    return ", ".join(parts)


def with_sheets(listing: Listing, config: DataSource, rules: Rules) -> tuple[Listing, list[str]]:
    """Return the listing with an entry for each sheet to read in the place of a workbook, and the sheets left out.

    Raises UnreadableTextError, CorpusError or UsageError.
    """

    @lru_cache(maxsize=1)  # a workbook is opened once for all its sheets, and only one is in memory
    def sheets_of(listed: ListedFile) -> dict[str, Sheet]:
        with listing.open(listed) as raw:
            return workbook.sheets_of(OpenFile(listed.path, raw, config, rules))

    def grid(listed: ListedFile, name: str) -> Grid:
        return sheets_of(listed)[name].grid()

    def names_in(listed: ListedFile) -> list[Place]:
        with opened_file(listing, listed, config, rules, lambda _: None) as file:
            return [(listed.path, name) for name in sheets_of(listed)] if format_of(file) is workbook.FORMAT else []

    books = [listed for listed in listing.files if workbook.may_be_one(listed.path, config)]
    has_commas = "," in config.sheet + config.held_out  # which may belong to the name of a sheet in any workbook
    places = [place for listed in books if has_commas for place in names_in(listed)]
    files: list[ListedFile] = []
    left_out: list[str] = []
    for listed in listing.files:
        chosen: list[ChosenSheet] = []
        if workbook.may_be_one(listed.path, config):  # other files are not opened, since they may be on the hub
            with opened_file(listing, listed, config, rules, lambda _: None) as file:
                if format_of(file) is workbook.FORMAT:
                    chosen, others = workbook.choose(file, sheets_of(listed), places)
                    left_out += others
        sheets = (replace(sheet, grid=partial(grid, listed, sheet.name)) for sheet in chosen)
        files += [replace(listed, sheet=sheet) for sheet in sheets] or [listed]
    return replace(listing, files=files), left_out


@contextmanager
def opened_file(
    listing: Listing, listed: ListedFile, config: DataSource, rules: Rules, on_read: Callable[[int], None]
) -> Iterator[OpenFile]:
    """Open a file. A refusal within the block gets the advice that works on it and on the other files."""
    place = 0

    def count(size: int) -> None:
        nonlocal place
        place += size
        on_read(size)

    with listing.open(listed, count) as raw:
        file = OpenFile(listed.path, raw, config, rules)
        if listed.sheet:
            file.turn_to(listed.sheet)
        try:
            with within_limits(file.name):
                yield file
        except UnreadableTextError as error:
            others = {each.path: partial(listing.open, each) for each in listing.files if each.path != listed.path}
            raise with_advice(error, file, partial(listing.open, listed), place, others) from error


def check_files(listing: Listing, config: DataSource, rules: Rules) -> None:
    """Look at the start of each local file, so that one that is not text is refused before any is read whole.

    Raises UnreadableTextError, CorpusError or UsageError.
    """
    for listed in () if listing.remote else listing.files:
        try:
            with opened_file(listing, listed, config, rules, lambda _: None) as file:
                format_of(file)
        except UnreadableTextError as error:
            raise UnreadableTextError(f"{error}{_without(listing, listed, config, rules)}") from error


def _without(listing: Listing, refused: ListedFile, config: DataSource, rules: Rules) -> str:
    """Return advice on how to name the readable files with another suffix than `refused`; "" if a glob cannot."""
    by_suffix: dict[str, list[ListedFile]] = {}
    for file in listing.files:
        by_suffix.setdefault(PurePosixPath(file.path).suffix, []).append(file)
    others = by_suffix.keys() - {PurePosixPath(refused.path).suffix, ""} if listing.pattern.endswith("*") else ()
    sizes = {suffix: sum(file.size for file in by_suffix[suffix]) for suffix in sorted(others)}
    for suffix in sorted(sizes, key=sizes.__getitem__, reverse=True):
        if sizes[suffix] >= _LEAST_ADVISED and all(
            _is_text(listing, file, config, rules) for file in by_suffix[suffix]
        ):
            return f"; {shell_flags({'--data.source': listing.pattern + glob.escape(suffix)})} leaves it out"
    return ""


def _is_text(listing: Listing, listed: ListedFile, config: DataSource, rules: Rules) -> bool:
    with listing.open(listed) as raw:
        try:
            format_of(OpenFile(listed.path, raw, config, rules))
        except UnreadableTextError:
            return False
    return True
