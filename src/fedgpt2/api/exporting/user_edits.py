"""Keep what a user has changed in an export when it is written anew.

run.json has a digest of each file that the program wrote, and of each line of the model card. Whatever differs from
them is the user's: lines stay in the card, and files are kept under another name.
"""

import filecmp
import logging
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from difflib import SequenceMatcher
from itertools import count
from pathlib import Path

from blake3 import blake3
from msgspec import Struct

from fedgpt2.errors import UsageError
from fedgpt2.model.pretrained.adapter_config import ADAPTER_CONFIG, ADAPTER_WEIGHTS
from fedgpt2.model.pretrained.chat_template import TEMPLATE_FILES
from fedgpt2.model.pretrained.extras import PROCESSOR_FILES, VARIABLES_FILE
from fedgpt2.model.pretrained.json_files import read_json
from fedgpt2.model.pretrained.tokenizer_files import FILES, FOREIGN
from fedgpt2.model.pretrained.weight_files import SINGLE
from fedgpt2.system.storage.files import disk_errors

_LOGGER = logging.getLogger(__name__)


CARD = "README.md"
_WEIGHTS = (SINGLE, ADAPTER_WEIGHTS)
_SETTINGS = ("config.json", "generation_config.json", ADAPTER_CONFIG, VARIABLES_FILE, "Modelfile")
_REPLACED = (CARD, *_WEIGHTS, *_SETTINGS, *FILES, *FOREIGN, *TEMPLATE_FILES, *PROCESSOR_FILES)  # or deleted; globs


class Written(Struct, frozen=True):
    """What the program has written into an export. It is empty for a folder without such a record."""

    files: dict[str, str] = {}  # the digest by name; "" for weights, which are too large to be read for this
    card: str = ""  # the `line_digests` of the model card, without its scores


class _Facts(Struct):
    written: Written = Written()


def read_written(folder: Path) -> Written:
    """Return the entry `written` of the run.json in `folder`."""
    with suppress(UsageError):  # then any file may be the user's
        return (read_json(folder / "run.json", _Facts) or _Facts()).written
    return Written()


@contextmanager
def keeping_edited_files(folder: Path, earlier: Written) -> Iterator[dict[str, str]]:
    """Keep each of the user's files that the `with` block replaces or deletes, as NAME.1.bak, and say so.

    It yields a dict, which after the block has `Written.files` for the files that the block wrote.
    Raises DiskFullError or RunDirectoryError.
    """
    with disk_errors(folder):
        before = _versions(folder)
        backups = {name: _back_up(folder / name) for name in before if _may_be_edited(folder, name, earlier)}
    written: dict[str, str] = {}
    try:
        yield written
    finally:
        with disk_errors(folder):
            for name, backup in backups.items():
                if (folder / name).is_file() and filecmp.cmp(folder / name, backup, shallow=False):
                    backup.unlink()
                else:
                    _LOGGER.warning("%s may have had changes of yours, so it is kept as %s", folder / name, backup.name)
    with disk_errors(folder):
        new = [name for name, version in _versions(folder).items() if version != before.get(name)]
        written |= {name: _digest(folder / name) for name in new if name != CARD}


def _versions(folder: Path) -> dict[str, tuple[int, int]]:
    """Return inode and time of change, by name, of the files that an export may replace."""
    files = {file for pattern in _REPLACED for file in folder.glob(pattern) if file.is_file()}
    statuses = {file.relative_to(folder).as_posix(): file.stat() for file in sorted(files)}
    return {name: (status.st_ino, status.st_mtime_ns) for name, status in statuses.items()}


def _may_be_edited(folder: Path, name: str, earlier: Written) -> bool:
    if name == CARD:
        return not earlier.card  # otherwise the edits stay in it
    if name in _WEIGHTS and not earlier.files:
        return False  # replacing them is the purpose of an export
    return earlier.files.get(name) != _digest(folder / name)


def _digest(file: Path) -> str:
    return "" if file.name in _WEIGHTS else blake3(file.read_bytes()).hexdigest(8)


def _back_up(file: Path) -> Path:
    """Give `file` a second, unused name. Files are replaced and never changed, so a hard link keeps its content."""
    names = (file.with_name(f"{file.name}.{number}.bak") for number in count(1))
    backup = next(name for name in names if not name.exists())
    try:
        backup.hardlink_to(file.resolve())
    except OSError:
        shutil.copy2(file, backup)
    return backup


def line_digests(text: str) -> str:
    """Return a short digest of each line, with spaces between them. Spaces at the end of a line do not count."""
    lines = (line.rstrip().encode(errors="surrogateescape") for line in text.split("\n"))
    return " ".join(blake3(line).hexdigest(4) for line in lines)


def with_edits(new: str, edited: str, original: str) -> tuple[str, list[str]]:
    """Apply to the text `new` the edits that have turned a text whose `line_digests` are `original` into `edited`.

    Where both have changed a line, the edit wins. Returns the text, and the new lines that it therefore lacks.
    """
    former = original.split()
    successors = _successors(former, new)
    edited_lines = edited.split("\n")
    merged: list[str] = []
    lacking: list[str] = []
    matcher = SequenceMatcher(None, former, line_digests(edited).split(), autojunk=False)
    for change, start, stop, edited_start, edited_stop in matcher.get_opcodes():
        updated = [line for lines in successors[start:stop] for line in lines]
        if change == "equal":
            merged += updated
        else:
            merged += edited_lines[edited_start:edited_stop]
        if change == "replace":
            lacking += [line for line in updated if line_digests(line) not in former and line not in edited_lines]
    return "\n".join(merged), lacking


def _successors(former: Sequence[str], new: str) -> list[list[str]]:
    """Return for each of the `former` digests the lines of `new` that take the place of its line."""
    lines = new.split("\n")
    successors: list[list[str]] = [[] for _ in former]
    matcher = SequenceMatcher(None, former, line_digests(new).split(), autojunk=False)
    for _, start, stop, new_start, new_stop in matcher.get_opcodes():
        last = max(stop - 1, 0)  # lines that have been added follow the last one before them
        for offset, line in enumerate(lines[new_start:new_stop]):
            successors[min(start + offset, last)].append(line)
    return successors
