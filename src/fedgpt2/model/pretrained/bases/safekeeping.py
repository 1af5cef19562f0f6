"""Keep the base of adapters safe from this program, which writes a run's export anew whenever that run goes on.

Files are only ever replaced, never changed. So a hard link keeps their content, and takes no space before that.
"""

import glob
import logging
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from fedgpt2.model.pretrained.adapter_config import is_adapter
from fedgpt2.protocol.base_model import base_digest
from fedgpt2.system.storage.bases import base_folder, copies, hashed, locate, register
from fedgpt2.system.storage.files import disk_errors

_LOGGER = logging.getLogger(__name__)

KEPT = "base"  # the folder in a run directory
INITIAL = "initial"  # the same for the model that a run began from, unless that is its base
_MODEL_FILES = (".safetensors", ".json", ".jinja", ".txt", ".model")


def keep_in_run(digest: str, run: Path, *, again: bool) -> None:
    """Link a base into its run's directory if this program has written it. Blocking. Raises SetupError.

    `again`: whether that directory may have another base, from a start that finished no round.
    """
    kept = run / KEPT
    if kept.exists() and (not again or _register(kept) == digest):
        return
    source = locate(digest)[0].parent
    if kept.exists() and (kept / "run.json").is_file():
        with disk_errors(kept):
            shutil.rmtree(kept)
    if (source / "run.json").is_file() and not kept.exists():
        _link_model(source, kept)


def keep_initial(init: str, run: Path, *, has_adapters: bool) -> None:
    """Copy the folder `init` of a new run into its directory, to compare with later. Blocking. Raises SetupError.

    Other programs overwrite files in place, so a link would not do. A frozen base is known by its digest instead.
    """
    source = Path(init).expanduser()
    if source.resolve() == (run / INITIAL).resolve():
        return
    with disk_errors(run):
        if (run / INITIAL).exists():  # of a start that finished no round
            shutil.rmtree(run / INITIAL)
    if init and source.is_dir() and (is_adapter(source) or not has_adapters):
        with new_folder(run / INITIAL) as draft:
            for file in source.iterdir():
                if file.suffix in _MODEL_FILES and file.is_file():
                    shutil.copy2(file, draft)


def keep_beside(digest: str, adapter: Path) -> None:
    """Link a base into the folder of an adapter if it was sent here, and so is in the cache alone.

    Blocking. Raises SetupError.
    """
    cache = base_folder(digest).resolve()
    folders = [Path(copy[0].path).parent.resolve() for copy in copies(digest)]
    received = [folder for folder in folders if folder.is_relative_to(cache)]
    if received and not (adapter / KEPT).exists():
        _link_model(received[0], adapter / KEPT)


def set_aside(folder: Path) -> None:
    """Keep the model in `folder` under another name if adapters were trained on it. Call it before overwriting that.

    Adapters may have no base of their own, such as those outside of a run. Blocking. Raises SetupError.
    """
    files = [hashed(file) for file in _weights(folder)]
    if not files:
        return
    digest = base_digest(file.digest for file in files)
    # The index of bases belongs to this machine, so it knows nothing of runs that were copied here.
    neighbours = [each for parent in folder.resolve().parents[:2] for each in _origins(parent)]
    is_needed = base_folder(digest).exists() or any(files[0].digest in each for each in neighbours)
    aside = set_aside_as(folder.resolve(), digest)
    if is_needed and not aside.exists():
        _link_model(folder, aside)
        _LOGGER.warning("the model in %s is the base of adapters, so it is kept in %s", folder, aside)


def set_aside_as(folder: Path, digest: str) -> Path:
    """Return where `set_aside` keeps the base with this digest that was in `folder`."""
    return folder.with_name(f"{folder.name}-{digest[:12]}")


@contextmanager
def new_folder(path: Path) -> Iterator[Path]:
    """Yield an empty folder, which becomes `path` only when it is complete. Raises SetupError."""
    with disk_errors(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".", dir=path.parent) as name:
            draft = Path(name, path.name)
            draft.mkdir()
            yield draft
            if not path.exists():  # another process may have been faster
                draft.rename(path)


def link_file(file: Path, folder: Path) -> None:
    """Make a hard link to `file` in `folder`, or a copy where that is impossible. Raises OSError."""
    try:
        (folder / file.name).hardlink_to(file.resolve())
    except OSError:
        shutil.copy2(file, folder)


def _link_model(source: Path, target: Path) -> None:
    copy_model(source, target)
    _register(target)


def copy_model(source: Path, target: Path) -> None:
    """Make the new folder `target` with the files of `source`; weights are linked, if possible. Raises SetupError."""
    with new_folder(target) as draft:
        for file in filter(Path.is_file, source.iterdir()):
            if file.suffix == ".safetensors":
                link_file(file, draft)
            else:  # an editor may change these in place
                shutil.copy2(file, draft)


def _register(folder: Path) -> str | None:
    files = _weights(folder)
    return register(files) if files else None


def _weights(folder: Path) -> list[Path]:
    return sorted(folder.glob("model.safetensors")) or sorted(folder.glob("model*.safetensors"))


def _origins(folder: Path) -> Iterator[str]:
    """Yield the content of base.json of each readable run in `folder`."""
    for file in glob.glob("*/base.json", root_dir=folder):
        with suppress(OSError):
            yield (folder / file).read_text(errors="replace")
