"""Copy a run directory, also while a validator uses it."""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from fedgpt2.api.runs import OWN_WALLET, run_folder
from fedgpt2.config import path_of
from fedgpt2.data.records.matching import IN_MEMORY
from fedgpt2.errors import CheckpointError, UsageError
from fedgpt2.model.pretrained.bases.safekeeping import INITIAL, KEPT
from fedgpt2.run.checkpoints import check_complete
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.migration.recipe import FORMER_FILES
from fedgpt2.run.own_losses import OWN_LOSSES_FILE
from fedgpt2.run.recipe_file import KEPT_ROWS, RECIPE_FILE
from fedgpt2.run.samples_file import SAMPLES_FILE
from fedgpt2.system.storage.database import copy_database
from fedgpt2.system.storage.files import disk_errors

_FILES = (
    *("config.json", "manifest.json", "tokenizer.json", RECIPE_FILE, *FORMER_FILES),
    *("evaluation.key", "scores.json", "invitations.json", "base.json", SAMPLES_FILE, OWN_LOSSES_FILE),
)
_FOLDERS = (KEPT, INITIAL, KEPT_ROWS, OWN_WALLET, IN_MEMORY)
_ATTEMPTS = 5  # a validator may remove the checkpoint before it is secured


def backup(run: str | os.PathLike[str], out: str | os.PathLike[str], *, round: int | None = None) -> int:
    """Copy a run to the new folder `out`, also while it goes on, as `fedgpt2 backup` does; return the copy's round.

    A validator can continue the run from the copy. `round`: go back to the last checkpoint up to this round.
    """
    out = path_of("--out", os.fspath(out))
    if out.exists():
        raise UsageError(f"--out {out}: exists already")
    source = run_folder(run)
    with disk_errors(out), _beside(out) as copy:
        number = _copy(source, copy, round or 0)
        copy.rename(out)
    return number


@contextlib.contextmanager
def _beside(out: Path) -> Iterator[Path]:
    """Yield a new folder beside `out`, so that an interrupted copy never looks complete; it is removed at the end."""
    out.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=f".{out.name}-", dir=out.parent) as folder:
        (copy := Path(folder, "copy")).mkdir(mode=0o700)
        yield copy


def _copy(source: Path, out: Path, most: int) -> int:
    """Copy the run with its newest checkpoint, or the newest up to round `most` if it is not 0; return its round."""
    for name in _FILES:
        if (source / name).exists():
            shutil.copy2(source / name, out)
    for name in _FOLDERS:
        if (source / name).is_dir():
            shutil.copytree(source / name, out / name, ignore=shutil.ignore_patterns(".*.tmp"))
    _copy_own_site(source, out)
    with _folder_in(source if os.access(source, os.W_OK) else out.parent) as secured:
        for _ in range(_ATTEMPTS):
            copy_database(source / "ledger.sqlite", out / "ledger.sqlite")
            with contextlib.suppress(FileNotFoundError):
                number, name = _newest(source, out, most)
                # the validator never changes these files, but may remove them: further links keep them until they are
                # copied
                _link(source / "checkpoints" / name, secured / name)
                check_complete(secured / name)
                _link(source / "updates", secured / "updates")
                _link(source / "checks", secured / "checks")
                break
        else:
            raise CheckpointError(f"{source}: its checkpoints are replaced too quickly; raise --checkpoint.keep")
        shutil.copytree(secured / name, out / "checkpoints" / name)
        shutil.copytree(secured / "updates", out / "updates")
        shutil.copytree(secured / "checks", out / "checks")
    return number


def _copy_own_site(source: Path, out: Path) -> None:
    """Copy the hotkey and the consent of the site that `train` runs; without them, it would count as a new site."""
    for consent in source.glob("miners/*/consent.json"):
        target = out / consent.relative_to(source)
        target.parent.mkdir(parents=True)
        shutil.copy2(consent, target)
    if (out / "miners").exists():
        shutil.copytree(source / "wallets", out / "wallets", dirs_exist_ok=True)


@contextlib.contextmanager
def _folder_in(source: Path) -> Iterator[Path]:
    """Yield a temporary folder in `source`; if that is on the disk of the run, files can be linked there."""
    with disk_errors(source):
        folder = tempfile.TemporaryDirectory(prefix=".backup-", dir=source)
    with folder as name:
        yield Path(name)


def _newest(source: Path, out: Path, most: int) -> tuple[int, str]:
    """Return round and name of the checkpoint to copy.

    Raises CheckpointError if the run has none, FileNotFoundError if the validator has just removed it.
    """
    with closing(Ledger(out / "ledger.sqlite", reading=True)) as ledger:
        written = ledger.checkpoints()
    kept = [(number, name) for number, name in written if (source / "checkpoints" / name).is_dir()]
    if written and not kept:
        raise FileNotFoundError
    for number, name in kept:
        if not most or number <= most:
            return number, name
    if not kept:
        raise CheckpointError(f"{source} has no checkpoint yet")
    rounds = ", ".join(str(number) for number, _ in kept)
    raise CheckpointError(f"{source} has no checkpoint up to round {most}, only after: {rounds}")


def _link(source: Path, target: Path) -> None:
    """Make hard links to all files of a folder, or copies if the file system has no links.

    Raises FileNotFoundError if a file is removed meanwhile.
    """
    shutil.rmtree(target, ignore_errors=True)
    target.mkdir()
    for file in source.iterdir() if source.exists() else ():
        try:
            (target / file.name).hardlink_to(file)
        except OSError:  # another file system, or one without hard links
            shutil.copy2(file, target)
