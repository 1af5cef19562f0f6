"""A run's recipe: from which model it began, on which data it trains, and in which template. All functions block.

Resuming, evaluating, exporting and going on take these facts from the recipe, and not from today's files. It can
confirm a guess of the text, so it stays in the run's directory; an export has only the part that may be published.
The functions raise RunDirectoryError, and UsageError for the files of `--model.init`.
"""

from pathlib import Path
from typing import Any

from msgspec import structs

from fedgpt2.config import DataSource, ValidatorConfig
from fedgpt2.config.data import READING
from fedgpt2.data.dataset import DataSet
from fedgpt2.data.held_out_rows import Sides
from fedgpt2.data.manifest import read_manifest
from fedgpt2.data.preparation.prepared_file import PreparedSource
from fedgpt2.data.reading_rules import Reading
from fedgpt2.model.chat.template import ChatTemplate
from fedgpt2.model.pretrained.extras import Extras, Usage
from fedgpt2.model.pretrained.json_files import read_json
from fedgpt2.run.input_paths import calling_folder
from fedgpt2.run.migration.recipe import deduced_recipe
from fedgpt2.run.recipe_file import Recipe, stored_recipe
from fedgpt2.system.storage.bases import folder_digest


def read_recipe(run: Path) -> Recipe:
    """Return the recipe of the run in a folder; an empty one if there is no run."""
    return stored_recipe(run) or deduced_recipe(run)


def new_recipe(config: ValidatorConfig, data: DataSet, template: ChatTemplate | None, reading: Reading) -> Recipe:
    """Return the recipe of a run that begins now, without the place of its data.

    `template`: None for a follower, which keeps no extras either.
    `reading`: if it has rendered conversations, their variables and system message replace the initial model's.
    """
    model = config.model
    init = full_path(model.init)
    recipe = Recipe(init=init, init_digest=folder_digest(Path(init)) if init else "", template=data.manifest.template)
    if template is None:
        return recipe
    extras = Extras()
    if model.origin:
        from fedgpt2.model.pretrained.initial_model import initial_extras  # imports torch

        extras = initial_extras(model)
    if reading.template:
        extras = structs.replace(extras, variables=reading.variables, system=reading.system)
    sides = data.source.sides() if isinstance(data.source, PreparedSource) else Sides() if data.earlier else None
    sides = sides and structs.replace(sides, earlier=data.earlier)
    return structs.replace(recipe, template=template, extras=extras, sides=sides)


def with_place(recipe: Recipe, data: DataSource, run: Path) -> Recipe:
    """Return the recipe with the settings by which this start finds and reads the `data`."""
    reading = {name: str(getattr(data, name)) for name in READING}
    return structs.replace(recipe, data=reading, called_from=calling_folder(data, run) or "")


def full_path(model: str) -> str:
    """Return the absolute path if `model` is a folder, so that it means the same in every working directory."""
    folder = Path(model).expanduser()
    return str(folder.resolve()) if model and folder.is_dir() else model


def stored_usage(run: Path, *, at_home: bool = False) -> Usage:
    """Return how the model of the run in a folder is to be used. `at_home`: as the host's own files have it."""
    recipe = read_recipe(run)
    extras = recipe.extras or Extras()
    if at_home and recipe.own:
        extras = structs.replace(extras, variables=recipe.own.variables, system=extras.system or recipe.own.system)
    manifest = read_manifest(run)
    return Usage(
        extras,
        recipe.template,
        learnt_template=bool(manifest and manifest.template),
        sites_manifest=manifest.to_bytes().decode() if manifest and manifest.has_sites else "",
    )


def run_around(export: Path) -> Path | None:
    """Return the directory of the run whose export is the folder `export`, if that is still in it."""
    around = export.resolve().parent
    facts = read_json(export / "run.json", dict[str, Any]) if (around / "ledger.sqlite").is_file() else None
    found = read_json(around / "config.json", dict[str, Any]) if facts else None
    return around if facts and found and found.get("run_id") == facts.get("run_id") else None
