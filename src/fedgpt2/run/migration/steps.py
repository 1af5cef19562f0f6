"""Migrate a run of an earlier release, once, before it goes on; a reader gets a converted copy instead.

A migration has one commit point, the transaction that converts the ledger:

1. It copies the run to `.migration.tmp/`, and writes the new files of each checkpoint beside the old ones.
2. It converts the ledger: old entries stay as they are, and a new one has the miners' opening accounts.
3. It renames the new files to their places, and writes config.json last.

Until step 2 has ended, the directory is a complete run of its release, and the next start begins again. After it, the
next start repeats step 3. So the migration is over if and only if config.json states today's format.

Every start of a run calls this module before it has loaded torch, so the conversions are imported only when needed.
"""

import shutil
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedgpt2.errors import CheckpointError, SetupError
from fedgpt2.run.migration.ledger import _convert_ledger, _is_converted
from fedgpt2.run.migration.recipe import FORMER_FILES, deduced_recipe
from fedgpt2.run.migration.releases import _LEDGER, _convert, _earlier_info
from fedgpt2.run.migration.view import _NEW, Say, _checkpoints, _link_or_copy
from fedgpt2.run.run_info import write_info
from fedgpt2.system.storage.database import copy_database
from fedgpt2.system.storage.files import disk_errors, fsync_folder, keep_to_owner
from fedgpt2.system.storage.locks import exclusive

if TYPE_CHECKING:
    from fedgpt2.run.migration.settings import ConvertedInfo


_KEPT = "before-migration"  # the folder with the run as it was
_KEEPING = ".migration.tmp"  # the same until the commit
_LINKED = ("checkpoints", "updates", "checks")  # folders whose files are never changed, but removed as a run goes on


def upgrade(directory: Path, say: Say) -> None:
    """Migrate the run in `directory` if an earlier release stored it, and keep it as it was in a folder within it.

    Raises RunDirectoryError if a validator uses the run or it is damaged, and DiskFullError. Nothing is lost by an
    error or a kill; call it again.
    """
    if _earlier_info(directory) is None:
        return
    with exclusive(directory, "is in use by a validator of an earlier version; stop it, then start this one again"):
        if (stored := _earlier_info(directory)) is None:  # another process was faster
            return
        info = _convert(directory, stored)
        if not _is_converted(directory / _LEDGER):
            try:
                _prepare(directory, info, say)
                _convert_ledger(directory / _LEDGER)
            except SetupError:
                if not _is_converted(directory / _LEDGER):
                    _discard(directory)
                raise
        _finish(directory, info, say)


# --- step 1 ---


def _prepare(directory: Path, info: "ConvertedInfo", say: Say) -> None:
    from fedgpt2.run.migration.checkpoints import write_converted

    _discard(directory)  # the earlier release may have gone on since an interrupted migration
    with disk_errors(directory):
        _copy_run(directory, directory / _KEEPING)
        for checkpoint in _checkpoints(directory):
            try:
                write_converted(checkpoint, info, _NEW)
            except CheckpointError as error:  # an older one may be intact, or this one may not be needed
                say(f"{error}; this checkpoint is not migrated")


def _copy_run(source: Path, out: Path) -> None:
    """Copy durably what a migration or later rounds may change."""
    out.mkdir()
    copy_database(source / _LEDGER, out / _LEDGER)
    for file in source.iterdir():
        if file.is_file() and not file.name.startswith((_LEDGER, ".", "lock")):
            shutil.copy2(file, out)
    for name in _LINKED:
        for file in filter(Path.is_file, sorted((source / name).rglob("*"))):
            copy = out / file.relative_to(source)
            copy.parent.mkdir(parents=True, exist_ok=True)
            _link_or_copy(file, copy)
    for path in (*out.rglob("*"), out, source):
        fsync_folder(path)  # works for a file, too


def _discard(directory: Path) -> None:
    """Undo step 1."""
    with disk_errors(directory):
        for file in directory.glob(f"checkpoints/round-*/*{_NEW}"):
            file.unlink()
        if (directory / _KEEPING).exists():
            shutil.rmtree(directory / _KEEPING)


# --- step 3 ---


def _finish(directory: Path, info: "ConvertedInfo", say: Say) -> None:
    """Do what is left of step 3, and say in one line what goes on differently."""
    from fedgpt2.run.migration.invitations import migrate_links
    from fedgpt2.run.recipe_file import stored_recipe, write_recipe

    with disk_errors(directory):
        keep_to_owner(directory)
        if (directory / _KEEPING).exists():
            names = (_KEPT if number == 1 else f"{_KEPT}.{number}" for number in count(1))
            (directory / _KEEPING).rename(next(directory / name for name in names if not (directory / name).exists()))
        for checkpoint in _checkpoints(directory):
            for file in sorted(checkpoint.glob(f"*{_NEW}")):
                file.replace(file.with_suffix(""))
            fsync_folder(checkpoint)
        if (directory / "checks").exists():  # the opening accounts have no open checks
            shutil.rmtree(directory / "checks")
        write_recipe(directory, stored_recipe(directory) or deduced_recipe(directory))
        for name in FORMER_FILES:
            (directory / name).unlink(missing_ok=True)
    stored: dict[str, Any] = info.going_on.settings
    is_forwarded = bool(stored.get("validator", {}).get("address"))
    about_links = migrate_links(directory, people=stored["data"]["max_slots"], is_forwarded=is_forwarded)
    write_info(directory, info.going_on)

    changes = "; ".join([*info.changes, "open checks are cancelled, and credit and debts stay"])
    say(
        f"{directory} is migrated from version {info.going_on.versions.get('fedgpt2')}: {changes}. "
        f"{directory / _KEPT} has the run as it was; delete it when you no longer need that"
    )
    if about_links:
        say(about_links)
