"""Deduce the recipe of a run from the files in which earlier releases kept its parts."""

from contextlib import closing
from pathlib import Path
from typing import TypeVar

import msgspec

from fedgpt2.config.data import READING
from fedgpt2.data.manifest import read_manifest
from fedgpt2.errors import RunDirectoryError
from fedgpt2.model.chat.template import ChatTemplate
from fedgpt2.model.pretrained.extras import Extras
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.ledger.site_groups import read_groups
from fedgpt2.run.migration.converted_copy import readable
from fedgpt2.run.migration.releases import run_info
from fedgpt2.run.recipe_file import OwnFiles, Recipe
from fedgpt2.system.storage.files import disk_errors

T = TypeVar("T")


FORMER_FILES = ("chat_template.json", "model_extras.json", "own_reading.json")


def deduced_recipe(run: Path) -> Recipe:
    """Return the recipe of the run in a folder, without the sides of its rows. Blocking. Raises RunDirectoryError."""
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


def _own_files(run: Path, reading: Extras | None) -> OwnFiles | None:
    """Return what the site that `train` runs has declared of its data, if there is one."""
    if reading is None:
        return None
    with (
        readable(run, lambda _line: None, ranking=None) as folder,
        closing(Ledger(folder / "ledger.sqlite", reading=True)) as ledger,
    ):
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
