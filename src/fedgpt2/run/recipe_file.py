"""The stored form of a run's recipe. `recipe` reads and fills it; a migration writes one for an older run."""

from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

from fedgpt2.data.held_out_rows import Sides
from fedgpt2.errors import RunDirectoryError
from fedgpt2.model.chat.template import ChatTemplate
from fedgpt2.model.pretrained.extras import Extras
from fedgpt2.system.storage.files import disk_errors, write_durably

RECIPE_FILE = "recipe.msgpack"
KEPT_ROWS = "kept-rows"  # the folder of the records that the run keeps (`data.records`)


class OwnFiles(Struct, frozen=True):
    """What the host of sites knows of its own files, and what no export and no other site gets."""

    has_conversations: bool
    holds_out: bool
    system: str = ""  # see `Reading`
    variables: dict[str, Any] = {}
    knows_split: bool = False  # whether it is certain that the run has always split them as it does now


class Recipe(Struct, frozen=True, kw_only=True):
    """What a run has learnt from. Its manifest, which has the digests of the data, is public, and a file of its own."""

    init: str = ""  # the model that it began from: a name on the hub, or the full path of a folder; "": random weights
    init_digest: str = ""  # of the weights in that folder
    data: dict[str, str] = {}  # the settings of `READING` at the latest start
    called_from: str = ""  # the folder at which their relative paths start, relative to the run's
    template: ChatTemplate | None = None  # a follower has none, unless the data has conversations
    extras: Extras | None = None  # of the initial model, with the system message and variables of the data
    sides: Sides | None = None  # the digests of the rows on each side of the split, if they are known
    has_draws: bool = True  # False if the `sides` are of a release that knew no draws
    own: OwnFiles | None = None  # only if the host of sites is one of them


def write_recipe(run: Path, recipe: Recipe) -> None:
    """Write the recipe of the run in a folder. Also raises DiskFullError."""
    write_durably(run / RECIPE_FILE, msgspec.msgpack.encode(recipe), mode=0o600)


def stored_recipe(run: Path) -> Recipe | None:
    """Return the recipe in a folder, if it has the file. Blocking. Raises RunDirectoryError."""
    file = run / RECIPE_FILE
    try:
        with disk_errors(file):
            return msgspec.msgpack.decode(file.read_bytes(), type=Recipe) if file.exists() else None
    except (msgspec.DecodeError, UnicodeError) as error:
        raise RunDirectoryError(f"{file} is damaged: {error}; restore it from a backup of the run") from error
