"""Open the run directories of ledger format 1: a validator migrates one, a reader converts a temporary copy.

The migration has one commit point, the transaction that converts the ledger:

1. It copies the run to `.format-1.tmp/`, and writes the new files of each checkpoint beside the old ones.
2. It converts the ledger.
3. It renames all of these to their places, and writes config.json last.

Until step 2 has ended, the directory is a complete run of format 1, and the next start begins again. After it, the
next start repeats step 3. So the migration is over if and only if config.json has today's form.
"""

import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from itertools import count
from pathlib import Path

from fedgpt2.errors import CheckpointError, RunDirectoryError, SetupError
from fedgpt2.reporting.ledger.run_info import RunInfo, read_info, write_info
from fedgpt2.system.storage.database import copy_database
from fedgpt2.system.storage.files import disk_errors, exclusive, fsync_folder

__all__ = ["readable", "run_info", "upgrade"]

Say = Callable[[str], None]

_KEPT, _KEEPING = "format-1", ".format-1.tmp"  # folder with the run as it was; the same until the commit
_NEW = ".new"  # suffix of a checkpoint's converted files until the commit
_CONVERTED = ("optimizer.safetensors", "manifest.json")
_WEIGHTS = ("manifest.json", "state.json", "model.safetensors")  # what a reader needs of a checkpoint
_LEDGER = "ledger.sqlite"


def run_info(directory: Path) -> RunInfo | None:
    """Read config.json of any released version in today's form; None if there is none that can be read.

    Raises RunDirectoryError for a run of format 1 whose settings or manifest are damaged.
    """
    info = _stored_info(directory)
    if info is None or info.identity.text:
        return info
    from fedgpt2.validator.run.migration.format1.info import converted_info

    return converted_info(directory, info)


def upgrade(directory: Path, say: Say) -> None:
    """Migrate the run in `directory` if it has format 1, and keep it as it was in the folder format-1 within it.

    Raises RunDirectoryError if a validator uses the run or it is damaged, and DiskFullError. Nothing is lost by an
    error or a kill; call it again.
    """
    if not _has_format_1(directory):
        return
    from fedgpt2.validator.run.migration.format1.ledger import convert_ledger, is_converted

    with exclusive(directory, "is in use by a validator of an earlier version; stop it, then start this one again"):
        if not _has_format_1(directory) or (info := run_info(directory)) is None:  # another process was faster
            return
        if not is_converted(directory / _LEDGER):
            say(f"migrating {directory}, which an earlier version wrote")
            try:
                _prepare(directory, info, say)
                convert_ledger(directory / _LEDGER)
            except SetupError:
                if not is_converted(directory / _LEDGER):
                    _discard(directory)
                raise
        _finish(directory, info, say)


@contextmanager
def readable(directory: Path, say: Say) -> Iterator[Path]:
    """Yield a directory in which today's code can read the rounds, settings and weights of the run in `directory`.

    That is `directory` itself, unless its run has format 1. Then it is a temporary folder, so the run may be read-only
    or in use, and the earlier version can still go on with it. Do not resume or back up that folder: its optimizer
    state is not converted. Raises RunDirectoryError if the run is damaged, and DiskFullError.
    """
    if not _has_format_1(directory) or (info := run_info(directory)) is None:
        yield directory
        return
    with disk_errors(Path(tempfile.gettempdir())):
        temporary = tempfile.TemporaryDirectory(prefix="fedgpt2-")
    with temporary as name:
        view = Path(name)
        try:
            _fill_view(view, directory.absolute(), info, say)
            yield view
        except RunDirectoryError as error:
            error.args = (str(error).replace(name, str(directory)),)
            raise


def _stored_info(directory: Path) -> RunInfo | None:
    try:
        return read_info(directory)
    except (OSError, RunDirectoryError):  # the program that opens the directory says what is wrong with it
        return None


def _has_format_1(directory: Path) -> bool:
    """Whether there is a run whose migration is not over. Without its ledger, there is nothing to migrate."""
    info, ledger = _stored_info(directory), directory / _LEDGER
    return info is not None and not info.identity.text and ledger.is_file() and ledger.stat().st_size > 0


def _checkpoints(directory: Path) -> list[Path]:
    return sorted(path for path in directory.glob("checkpoints/round-*") if path.is_dir())


def _prepare(directory: Path, info: RunInfo, say: Say) -> None:
    """Do step 1."""
    from fedgpt2.validator.run.migration.format1.checkpoints import write_converted

    _discard(directory)  # the earlier version may have gone on since an interrupted migration
    with disk_errors(directory):
        _copy_run(directory, directory / _KEEPING)
        for checkpoint in _checkpoints(directory):
            try:
                write_converted(checkpoint, info.model, _NEW)
            except CheckpointError as error:  # an older one may be intact, or this one may not be needed
                say(f"{error}; this checkpoint is not migrated")


def _copy_run(source: Path, out: Path) -> None:
    """Copy a run durably. The files of checkpoints are never changed, so they are linked."""
    (out / "checkpoints").mkdir(parents=True)
    copy_database(source / _LEDGER, out / _LEDGER)
    for name in ("config.json", "manifest.json", "evaluation.key", "rounds.jsonl"):
        if (source / name).exists():
            shutil.copy2(source / name, out)
    for checkpoint in _checkpoints(source):
        (copy := out / "checkpoints" / checkpoint.name).mkdir()
        for file in filter(Path.is_file, checkpoint.iterdir()):
            _link_or_copy(file, copy / file.name)
    for path in (*out.rglob("*"), out, source):
        fsync_folder(path)  # works for a file, too


def _link_or_copy(source: Path, target: Path) -> None:
    try:
        os.link(source, target)
    except OSError:  # another file system, or one without hard links
        shutil.copy2(source, target)


def _discard(directory: Path) -> None:
    """Undo step 1."""
    with disk_errors(directory):
        for file in directory.glob(f"checkpoints/round-*/*{_NEW}"):
            file.unlink()
        if (directory / _KEEPING).exists():
            shutil.rmtree(directory / _KEEPING)


def _finish(directory: Path, info: RunInfo, say: Say) -> None:
    """Do what is left of step 3."""
    with disk_errors(directory):
        if (directory / _KEEPING).exists():
            names = (_KEPT if number == 1 else f"{_KEPT}.{number}" for number in count(1))
            kept = next(directory / name for name in names if not (directory / name).exists())
            (directory / _KEEPING).rename(kept)
            say(f"{kept} has the run as it was; delete it when you no longer need the earlier version")
        for checkpoint in _checkpoints(directory):
            for name in _CONVERTED:
                with suppress(FileNotFoundError):  # renamed before, or of a damaged checkpoint
                    (checkpoint / f"{name}{_NEW}").replace(checkpoint / name)
            fsync_folder(checkpoint)
    write_info(directory, info)


def _fill_view(view: Path, directory: Path, info: RunInfo, say: Say) -> None:
    """Write the converted ledger and config.json to `view`, and link the other files of the run."""
    from fedgpt2.reporting.ledger.ledger import Ledger
    from fedgpt2.validator.run.migration.format1.ledger import convert_ledger, is_converted

    with disk_errors(view):
        log = directory / f"{_LEDGER}-wal"
        in_use = log.exists() and log.stat().st_size > 0  # or its validator was killed
        copy_database(directory / _LEDGER, view / _LEDGER)
        with closing(Ledger(view / _LEDGER, reading=True)) as ledger:
            last, newest = ledger.last_round(), [name for _, name in ledger.checkpoints(1)]
        _link_checkpoints(view, directory, newest if in_use else [])
        for name in ("manifest.json", "evaluation.key", "rounds.jsonl"):
            (view / name).symlink_to(directory / name)
        write_info(view, info)
        if not is_converted(view / _LEDGER):
            convert_ledger(view / _LEDGER)
        changed = (directory / _LEDGER).stat().st_mtime  # the live page shows it
        os.utime(view / _LEDGER, (changed, changed))
    if in_use:
        say(f"{directory} is of an earlier version: reading its rounds up to {last}, and no later ones")


def _link_checkpoints(view: Path, directory: Path, secured: list[str]) -> None:
    """Link the run's checkpoints into `view`. The weights of those named in `secured` outlive their removal."""
    (view / "checkpoints").mkdir()
    for checkpoint in _checkpoints(directory):
        link = view / "checkpoints" / checkpoint.name
        if checkpoint.name not in secured:
            link.symlink_to(checkpoint)
            continue
        link.mkdir()
        with suppress(FileNotFoundError):  # whoever reads the weights reports it
            for name in _WEIGHTS:
                _link_or_copy(checkpoint / name, link / name)
