"""Migrate a run of an earlier release, once, before it goes on.

A migration has one commit point, the transaction that converts the ledger:

1. It copies the run to `.migration.tmp/`, and writes the new files of each checkpoint beside the old ones.
2. It converts the ledger: old entries stay as they are, and a new one has the miners' opening accounts.
3. It renames the new files to their places, and writes config.json last.

Until step 2 has ended, the directory is a complete run of its release, and the next start begins again. After it, the
next start repeats step 3. So the migration is over if and only if config.json states today's format.

The conversions are imported only when needed, so that a run of today's format loads neither torch nor numpy here.
"""

import shutil
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedgpt2.errors import CheckpointError, SetupError
from fedgpt2.run.migration.files import CONVERTED, LEDGER, checkpoint_folders, link_or_copy
from fedgpt2.run.migration.releases import converted_info, unmigrated_info
from fedgpt2.run.run_info import write_info
from fedgpt2.system.storage.database import copy_database
from fedgpt2.system.storage.files import disk_errors, fsync_folder, keep_to_owner
from fedgpt2.system.storage.locks import exclusive

if TYPE_CHECKING:
    from fedgpt2.run.migration.ledger import RankingConversion
    from fedgpt2.run.migration.settings import ConvertedInfo


_KEPT = "before-migration"  # the folder with the run as it was
_KEEPING = ".migration.tmp"  # the same until the commit
_LINKED = ("checkpoints", "updates", "checks")  # folders whose files are never changed, but removed as a run goes on


def upgrade(directory: Path, say: Callable[[str], None], ranking: "RankingConversion") -> None:
    """Migrate the run in `directory` if an earlier release stored it, and keep it as it was in a folder within it.

    Raises RunDirectoryError if a validator uses the run or it is damaged, and DiskFullError. Nothing is lost by an
    error or a kill; call it again.
    """
    if unmigrated_info(directory) is None:
        return
    from fedgpt2.run.migration.ledger import convert_ledger, is_converted

    with exclusive(directory, "is in use by a validator of an earlier version; stop it, then start this one again"):
        if (stored := unmigrated_info(directory)) is None:  # another process was faster
            return
        info = converted_info(directory, stored)
        if not is_converted(directory / LEDGER):
            try:
                _prepare(directory, info, say)
                convert_ledger(directory / LEDGER, ranking)
            except SetupError:
                if not is_converted(directory / LEDGER):
                    _discard(directory)
                raise
        _finish(directory, info, say)


def _prepare(directory: Path, info: "ConvertedInfo", say: Callable[[str], None]) -> None:
    """Do step 1: copy the run, and write the converted files of each checkpoint beside the old ones."""
    from fedgpt2.run.migration.checkpoints import write_converted

    _discard(directory)  # the earlier release may have gone on since an interrupted migration
    with disk_errors(directory):
        _copy_run(directory, directory / _KEEPING)
        for checkpoint in checkpoint_folders(directory):
            try:
                write_converted(checkpoint, info, CONVERTED)
            except CheckpointError as error:  # an older one may be intact, or this one may not be needed
                say(f"{error}; this checkpoint is not migrated")


def _copy_run(source: Path, out: Path) -> None:
    """Copy durably what a migration or later rounds may change."""
    out.mkdir()
    copy_database(source / LEDGER, out / LEDGER)
    for file in source.iterdir():
        if file.is_file() and not file.name.startswith((LEDGER, ".", "lock")):
            shutil.copy2(file, out)
    for name in _LINKED:
        for file in filter(Path.is_file, sorted((source / name).rglob("*"))):
            copy = out / file.relative_to(source)
            copy.parent.mkdir(parents=True, exist_ok=True)
            link_or_copy(file, copy)
    for path in (*out.rglob("*"), out, source):
        fsync_folder(path)  # works for a file, too


def _discard(directory: Path) -> None:
    """Undo step 1."""
    with disk_errors(directory):
        for file in directory.glob(f"checkpoints/round-*/*{CONVERTED}"):
            file.unlink()
        if (directory / _KEEPING).exists():
            shutil.rmtree(directory / _KEEPING)


def _finish(directory: Path, info: "ConvertedInfo", say: Callable[[str], None]) -> None:
    """Do what is left of step 3, and say in one line what goes on differently."""
    from fedgpt2.run.migration.invitations import migrate_links
    from fedgpt2.run.migration.recipe import FORMER_FILES, deduced_recipe
    from fedgpt2.run.recipe_file import stored_recipe, write_recipe

    with disk_errors(directory):
        keep_to_owner(directory)
        if (directory / _KEEPING).exists():
            names = (_KEPT if number == 1 else f"{_KEPT}.{number}" for number in count(1))
            (directory / _KEEPING).rename(next(directory / name for name in names if not (directory / name).exists()))
        for checkpoint in checkpoint_folders(directory):
            for file in sorted(checkpoint.glob(f"*{CONVERTED}")):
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
