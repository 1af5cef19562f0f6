"""Tell from its config.json whether a run is of an earlier release, and read that file in today's form.

Open a run that may be of an earlier release only through `run_info`, `readable` (`migration.converted_copy`) or
`validator.upgrade`, and its data through `data_as_read` (`migration.rows`). Every start of a run calls this module
before it has loaded torch, so the conversion is imported only when needed.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from fedgpt2.errors import RunDirectoryError
from fedgpt2.run.migration.files import LEDGER
from fedgpt2.run.run_info import RunInfo, read_info

if TYPE_CHECKING:
    from fedgpt2.run.migration.settings import ConvertedInfo

_LAST_WITHOUT_RECORDS = (0, 9)  # later runs keep theirs


def run_info(directory: Path) -> RunInfo | None:
    """Return the config.json with which the run in `directory` would go on; None if there is none that can be read.

    It writes nothing. Raises RunDirectoryError for an earlier release's run whose settings or manifest are damaged.
    """
    info = _stored_info(directory)
    return info if info is None or info.format else converted_info(directory, info).going_on


def release_of(versions: Mapping[str, object]) -> tuple[int, ...]:
    """Return the first two numbers of this package's version among the `versions` that a run or an export states."""
    return tuple(int(part) for part in str(versions.get("fedgpt2", "")).split(".")[:2] if part.isdecimal())


def is_earlier(info: RunInfo) -> bool:
    """Whether the run with this config.json was last started by a release that may have read its files otherwise."""
    return not info.format or info.reading_unconfirmed or is_before_records(info.versions)


def is_before_records(versions: Mapping[str, object]) -> bool:
    """Whether the `versions` of a run or an export are those of a release that kept no records."""
    return release_of(versions) <= _LAST_WITHOUT_RECORDS


def _stored_info(directory: Path) -> RunInfo | None:
    try:
        return read_info(directory)
    except (OSError, RunDirectoryError):  # the program that opens the directory says what is wrong with it
        return None


def unmigrated_info(directory: Path) -> RunInfo | None:
    """Return the config.json of a run whose migration is not over. Without its ledger, there is nothing to migrate."""
    info = _stored_info(directory)
    ledger = directory / LEDGER
    return info if info and not info.format and ledger.is_file() and ledger.stat().st_size > 0 else None


def converted_info(directory: Path, info: RunInfo) -> "ConvertedInfo":
    """Convert `info`, the config.json in `directory`. Raises RunDirectoryError if it or the manifest is damaged."""
    from fedgpt2.run.migration.settings import convert_info

    return convert_info(directory, info)
