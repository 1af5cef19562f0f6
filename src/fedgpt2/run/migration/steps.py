"""Migrate a run of an earlier release, once, before it goes on; a reader gets a converted copy instead.

A migration has one commit point, the transaction that converts the ledger:

1. It copies the run to `.migration.tmp/`, and writes the new files of each checkpoint beside the old ones.
2. It converts the ledger: old entries stay as they are, and a new one has the miners' opening accounts.
3. It renames the new files to their places, and writes config.json last.

Until step 2 has ended, the directory is a complete run of its release, and the next start begins again. After it, the
next start repeats step 3. So the migration is over if and only if config.json states today's format.

Every start of a run calls this module before it has loaded torch, so the conversions are imported only when needed.
"""

import os
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from fedgpt2.errors import CheckpointError, FedGPT2Error, RunDirectoryError, SetupError
from fedgpt2.run.ledger.hash_chain import FORMAT, TABLES
from fedgpt2.run.run_info import RunInfo, read_info, write_info
from fedgpt2.system.storage.database import Database, copy_database, copy_untouched
from fedgpt2.system.storage.files import disk_errors, exclusive, fsync_folder, keep_to_owner

if TYPE_CHECKING:
    from fedgpt2.model.pretrained.extras import Extras
    from fedgpt2.run.migration.settings import ConvertedInfo
    from fedgpt2.run.recipe_file import OwnFiles, Recipe


Say = Callable[[str], None]

_KEPT = "before-migration"  # the folder with the run as it was
_KEEPING = ".migration.tmp"  # the same until the commit
_NEW = ".migrated"  # suffix of a checkpoint's converted files until the commit
_LINKED = ("checkpoints", "updates", "checks")  # folders whose files are never changed, but removed as a run goes on
_LEDGER = "ledger.sqlite"
_LAST_OTHER_READING = (0, 8)  # see `readers`


def run_info(directory: Path) -> RunInfo | None:
    """Return the config.json with which the run in `directory` would go on; None if there is none that can be read.

    It writes nothing. Raises RunDirectoryError for an earlier release's run whose settings or manifest are damaged.
    """
    info = _stored_info(directory)
    return info if info is None or info.format else _convert(directory, info).going_on


def release_of(versions: Mapping[str, object]) -> tuple[int, ...]:
    """Return the first two numbers of this package's version among the `versions` that a run or an export states."""
    return tuple(int(part) for part in str(versions.get("fedgpt2", "")).split(".")[:2] if part.isdecimal())


def is_earlier(info: RunInfo) -> bool:
    """Whether the run with this config.json was last started by a release that may have read its files otherwise."""
    return not info.format or info.reading_unconfirmed or release_of(info.versions) <= _LAST_OTHER_READING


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


@contextmanager
def readable(directory: Path, say: Say) -> Iterator[Path]:
    """Yield a directory in which today's code can read the rounds, settings and weights of the run in `directory`.

    That is `directory` itself, unless an earlier release stored the run. Then it is a temporary folder, so the run may
    be read-only or in use, and that release can still go on with it. Do not resume or back up that folder: its
    optimizer state is not converted. Raises RunDirectoryError if the run is damaged, and DiskFullError.
    """
    if (stored := _earlier_info(directory)) is None:
        yield directory
        return
    info = _convert(directory, stored)
    with disk_errors(Path(tempfile.gettempdir())):
        temporary = tempfile.TemporaryDirectory(prefix="fedgpt2-")
    with temporary as name:
        view = Path(name)
        try:
            _fill_view(view, directory, info.as_trained, say)
            yield view
        except FedGPT2Error as error:
            error.args = (str(error).replace(name, str(directory)),)
            raise


def _stored_info(directory: Path) -> RunInfo | None:
    try:
        return read_info(directory)
    except (OSError, RunDirectoryError):  # the program that opens the directory says what is wrong with it
        return None


def _earlier_info(directory: Path) -> RunInfo | None:
    """Return the config.json of a run whose migration is not over. Without its ledger, there is nothing to migrate."""
    info = _stored_info(directory)
    ledger = directory / _LEDGER
    return info if info and not info.format and ledger.is_file() and ledger.stat().st_size > 0 else None


def _convert(directory: Path, info: RunInfo) -> "ConvertedInfo":
    from fedgpt2.run.migration.settings import convert_info

    return convert_info(directory, info)


def _checkpoints(directory: Path) -> list[Path]:
    return sorted(path for path in directory.glob("checkpoints/round-*") if path.is_dir())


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


# --- step 2 ---


def _is_converted(file: Path) -> bool:
    with closing(Database(file, reading=True)) as ledger:
        return ledger.rows("SELECT value FROM meta WHERE key = 'format'") == [(FORMAT,)]


def _convert_ledger(file: Path) -> None:
    """Convert the ledger. Raises DiskFullError, or RunDirectoryError if it is damaged; it is then unchanged."""
    from fedgpt2.run.ledger.ledger import Ledger
    from fedgpt2.run.migration.settings import convert_rounds
    from fedgpt2.validator.migrated_accounts import opening_accounts

    with closing(Database(file)) as database, database.transaction() as db:
        for statement in TABLES:
            db.execute(statement)
        if database.has_table("ratings"):
            convert_rounds(db, file)
        db.execute("INSERT OR REPLACE INTO meta VALUES ('format', ?)", (FORMAT,))
        ledger = Ledger(file, database=database)
        if ledger.last_round():
            ledger.commit_opening(opening_accounts(ledger))


# --- step 3 ---


def _finish(directory: Path, info: "ConvertedInfo", say: Say) -> None:
    """Do what is left of step 3, and say in one line what goes on differently."""
    from fedgpt2.run.migration.settings import migrate_links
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


# --- for readers ---


def _fill_view(view: Path, directory: Path, info: RunInfo, say: Say) -> None:
    """Write the converted ledger and config.json to `view`, and link the other files of the run."""
    from fedgpt2.run.ledger.ledger import Ledger

    log = directory / f"{_LEDGER}-wal"
    with disk_errors(view):
        in_use = log.exists() and log.stat().st_size > 0  # or its validator was killed
        copy_untouched(directory / _LEDGER, view / _LEDGER)
        with closing(Ledger(view / _LEDGER, reading=True)) as ledger:
            last = ledger.last_round()
            secured = [name for _, name in ledger.checkpoints(1)] if in_use else []
        is_committed = _is_converted(view / _LEDGER)
        for checkpoint in _checkpoints(directory.absolute()):
            link = view / "checkpoints" / checkpoint.name
            _link_checkpoint(link, checkpoint, is_committed=is_committed, is_secured=checkpoint.name in secured)
        (view / "checkpoints").mkdir(exist_ok=True)
        for path in directory.absolute().iterdir():
            if not path.name.startswith((_LEDGER, "config.json", "checkpoints", "lock", ".")):
                (view / path.name).symlink_to(path)
        write_info(view, info)
        if not is_committed:
            _convert_ledger(view / _LEDGER)
        changed = (directory / _LEDGER).stat().st_mtime  # the live page shows it
        os.utime(view / _LEDGER, (changed, changed))
    if in_use:
        say(f"{directory} is of an earlier version: reading its rounds up to {last}, and no later ones")


def _link_checkpoint(link: Path, checkpoint: Path, *, is_committed: bool, is_secured: bool) -> None:
    """Make the folder `link` with the files of `checkpoint`.

    `is_committed`: whether a migration has ended its step 2, and may have renamed only some of the new files.
    `is_secured`: whether the weights must outlive the checkpoint's removal by a running validator.
    """
    link.mkdir(parents=True)
    with suppress(FileNotFoundError):  # whoever reads the weights reports it
        files = {file.name: file for file in checkpoint.iterdir() if file.suffix != _NEW}
        if is_committed:
            files |= {file.stem: file for file in checkpoint.glob(f"*{_NEW}")}
        for name, file in files.items():
            if is_secured and name != "optimizer.safetensors":
                _link_or_copy(file, link / name)
            else:
                (link / name).symlink_to(file)


# --- the recipe, from the files in which earlier releases kept its parts ---

T = TypeVar("T")


FORMER_FILES = ("chat_template.json", "model_extras.json", "own_reading.json")


def deduced_recipe(run: Path) -> "Recipe":
    """Return the recipe of the run in a folder, without the sides of its rows. Blocking. Raises RunDirectoryError."""
    from fedgpt2.config.data import READING
    from fedgpt2.data.manifest import read_manifest
    from fedgpt2.model.chat.template import ChatTemplate
    from fedgpt2.model.pretrained.extras import Extras
    from fedgpt2.run.recipe_file import Recipe

    info = run_info(run)
    if info is None:
        return Recipe()
    template, extras, own = (run / name for name in FORMER_FILES)
    manifest = read_manifest(run)
    stored = info.settings.get("data")
    return Recipe(
        init=info.identity.init or "",
        init_digest=info.identity.init_digest or "",
        data={name: stored[name] for name in READING if name in stored} if isinstance(stored, dict) else {},
        called_from=info.called_from or "",
        template=_read(template, ChatTemplate) or (manifest.template if manifest else None),
        extras=_read(extras, Extras),
        own=_own_files(run, _read(own, Extras)),
    )


def _own_files(run: Path, reading: "Extras | None") -> "OwnFiles | None":
    """Return what the site that `train` runs has declared of its data, if there is one."""
    from fedgpt2.run.ledger.ledger import Ledger
    from fedgpt2.run.ledger.site_groups import read_groups
    from fedgpt2.run.recipe_file import OwnFiles

    if reading is None:
        return None
    with readable(run, lambda _line: None) as folder, closing(Ledger(folder / "ledger.sqlite", reading=True)) as ledger:
        groups = read_groups(ledger, ledger.last_round())
    sizes = [site.size for group in groups for site in group.sites if (run / "miners" / site.hotkey).is_dir()]
    has_conversations, holds_out = (sizes[-1].conversations, bool(sizes[-1].held_out)) if sizes else (False, True)
    return OwnFiles(has_conversations, holds_out, reading.system, reading.variables)


def _read(file: Path, kind: type[T]) -> T | None:
    try:
        with disk_errors(file):
            return msgspec.json.decode(file.read_bytes(), type=kind) if file.exists() else None
    except (msgspec.DecodeError, UnicodeError) as error:
        raise RunDirectoryError(f"{file} is damaged: {error}; restore it from a backup of the run") from error
