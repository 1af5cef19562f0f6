"""Decide which of the listed files and sheets are held out, by `--data.held_out` or else by a card or their names."""

import os
from collections.abc import Callable, Sequence

from fedgpt2.config import DataSource
from fedgpt2.config.data import NO_FILES, OFF
from fedgpt2.data.files.held_out_names import Split, is_held_out_alone, matches, splits_of
from fedgpt2.data.files.listing import ListedFile, Listing
from fedgpt2.data.formats.sheets.names import named_sheets
from fedgpt2.errors import UsageError


def splits_in(listing: Listing, config: DataSource) -> list[Split]:
    """Return the split of each file. Raises UsageError for a wrong `--data.held_out`."""
    paths = [file.path for file in listing.files]
    if listing.validation:
        return [Split.VALIDATION if path in listing.validation else Split.TRAIN for path in paths]
    if config.held_out:
        return named_splits(listing.files, config.held_out)
    by_names = splits_with_sheets(listing.files, splits_of)
    pairs = zip(listing.files, by_names, strict=True)
    by_card = [
        split if file.sheet and split is not Split.TRAIN else listing.splits.get(file.path, split)
        for file, split in pairs
    ]
    return by_card if Split.TRAIN in by_card else by_names


def separate_splits(listing: Listing, config: DataSource) -> list[Split]:
    """Do as `splits_in` for a protected site, where a file may be one record, which must not move the others.

    Raises UsageError unless the flag, the card or its own name tells the side of each file and sheet.
    """
    splits = splits_in(listing, config)
    source = os.path.expanduser(config.source.removeprefix("text:").removeprefix("parquet:"))
    is_one_file = os.path.isfile(source)
    named = os.path.expanduser(config.held_out)
    is_inside = named not in ("", NO_FILES, OFF) and any(matches(file.path, named) for file in listing.files)
    if is_inside and not listing.validation and os.path.exists(named) and not os.path.isabs(named):
        places = {os.path.realpath(each) for each in (named, os.path.join(source, named))}
        if len(places) > 1 and os.path.isdir(source):
            raise UsageError(f"--data.held_out {named}: is both inside {source} and beside it; give its whole path")
    for file, split in zip(listing.files, splits, strict=True):
        if config.held_out:
            is_named = is_inside and matches(file.path, config.held_out)
            is_held_out = split is not Split.TRAIN or (is_named and not listing.validation)
        else:
            by_card = listing.splits.get(file.path)
            is_held_out = not is_one_file and is_held_out_alone(file.path) if by_card is None else by_card < Split.TRAIN
            is_held_out |= bool(file.sheet and is_held_out_alone(f"{file.sheet.name}.xlsx"))
        if is_held_out != (split is not Split.TRAIN):
            raise UsageError(
                f"{file.path}: a protected site does not guess from the other files or sheets what is held out; "
                f"name the held-out ones with --data.held_out, or add --data.held_out {NO_FILES}"
            )
    return splits


def splits_with_sheets(files: Sequence[ListedFile], rule: Callable[[Sequence[str]], list[Split]]) -> list[Split]:
    """Return the splits of files and sheets. The `rule` may hold a sheet out by its name, or by its file's."""
    of_files = rule([file.path for file in files])
    of_sheets = rule([f"{file.sheet.name if file.sheet else 'data'}.xlsx" for file in files])
    splits = [min(pair) for pair in zip(of_files, of_sheets, strict=True)]
    return splits if Split.TRAIN in splits else of_files


def named_splits(files: Sequence[ListedFile], held_out: str) -> list[Split]:
    """Return the splits of files and sheets by a value of `--data.held_out`. Raises UsageError if it is wrong."""
    paths = [file.path for file in files]
    places = named_sheets(held_out, [(file.path, file.sheet.name) for file in files if file.sheet])
    named = [bool(file.sheet and (file.path, file.sheet.name) in places) for file in files]
    if held_out in (NO_FILES, OFF) or not any(named):
        sheets = ", ".join(dict.fromkeys(file.sheet.name for file in files if file.sheet))
        if sheets and held_out not in (NO_FILES, OFF) and not any(matches(path, held_out) for path in paths):
            raise UsageError(f"--data.held_out {held_out}: names no file, and none of the sheets {sheets[:300]}")
        return splits_of(paths, held_out)
    if all(named):
        raise UsageError(f"--data.held_out {held_out}: names all of the sheets; {OFF} trains on everything")
    return [Split.VALIDATION if is_named else Split.TRAIN for is_named in named]
