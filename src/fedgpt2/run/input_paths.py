"""Find the data and the initial model of a resumed run, which may have moved or be named from another folder."""

import glob
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fedgpt2.config import DataSource
from fedgpt2.config.data import NO_FILES, OFF
from fedgpt2.run.run_info import RunInfo
from fedgpt2.system.storage.moved_paths import moved_to

DATA_PATHS = ("data.source", "data.held_out")
_NO_PATHS = ("", "sample", "refinedweb", NO_FILES, OFF)
_READER = re.compile(r"(text:|parquet:)?(.*)", re.DOTALL)


def calling_folder(data: DataSource, run: Path) -> str | None:
    """Return the working directory, if the paths of `data` start there; otherwise None.

    It is relative to the `run` directory, so that it still holds after both have moved with their project.
    """
    if not any(_is_relative(_split(value)[1]) for value in (data.source, data.held_out)):
        return None
    folder = os.path.relpath(Path.cwd(), run.resolve())
    return folder if folder.isprintable() else None  # JSON has no form for bytes that are not UTF-8


def located_data(stored: Mapping[str, Any], called_from: str, run: Path) -> dict[str, str]:
    """Return the paths of a run's data as they are valid in the working directory, by `Flag.key`.

    The manifest will tell whether the files are the same.
    `stored`: the run's settings, by `Flag.key`.
    `called_from`: see `calling_folder`.
    `run`: its directory.
    """
    located = {key: _located(stored[key], called_from, run) for key in DATA_PATHS if key in stored}
    held_out = stored.get("data.held_out", "")
    source = _split(located.get("data.source", ""))[1]
    # The flag may also name files from inside the data set, which needs no working directory.
    may_be_inside = _exists(os.path.join(source, held_out)) or not (called_from or os.path.exists(source))
    if _is_relative(held_out) and may_be_inside:
        located["data.held_out"] = held_out
    return located


def _located(value: str, called_from: str, run: Path) -> str:
    reader, path = _split(value)
    if _is_relative(path) and called_from:
        folder = (run / called_from).resolve()
        is_elsewhere = folder != Path(os.curdir).resolve() and _exists(folder / path)
        return reader + str(folder / path) if is_elsewhere else value
    if not (_is_relative(path) or os.path.isabs(path)) or _exists(path):
        return value
    places = moved_to(path, run, _exists)  # the project has moved, or config.json could not note the folder
    return reader + str(places[0]) if places else value


def _split(value: str) -> tuple[str, str]:
    """Return the prefix that chooses a reader, if any, and the rest."""
    parts = _READER.fullmatch(value)
    return (parts[1] or "", parts[2]) if parts else ("", value)


def _is_relative(path: str) -> bool:
    return path not in _NO_PATHS and "://" not in path and not os.path.isabs(os.path.expanduser(path))


def _exists(path: str | Path) -> bool:
    return os.path.exists(path) or next(glob.iglob(str(path), recursive=True), None) is not None


def without_origin(found: RunInfo, given: Mapping[str, Any]) -> dict[str, str]:
    """Return the settings that let a resumed run do without the model that it began from, if `given` names that again.

    The run has its own weights, tokeniser and template by now, so that model may be deleted, changed or offline.
    Another model stays in the settings, and is refused when the run is opened.
    `found`: the run's config.json.
    `given`: the typed settings, by `Flag.key`.
    """
    init = given.get("model.init", "")
    config = given.get("model.config", "")
    begun = found.identity.init
    is_contradictory = (init and config) or (given.get("lora.rank") and not found.model.lora)
    if is_contradictory or given.get("follow"):  # for a follower, the flag is its consent to a base
        return {}
    if init and begun and _is_same_model(init, begun):
        return {"model.init": "", "model.preset": found.identity.preset}
    model = found.settings.get("model")
    is_as_stored = isinstance(model, dict) and model.get("config") == config
    if config and not begun and (is_as_stored or config.endswith(".json")) and not os.path.exists(config):
        return {"model.config": "", "model.preset": found.identity.preset}
    return {}


def _is_same_model(typed: str, begun: str) -> bool:
    """Whether `--model.init` names the model `begun`, which is a name on the hub or the full path of a folder."""
    if not os.path.isabs(begun):
        return typed == begun and not os.path.exists(typed)
    export = Path(begun)
    folders = [export, export.parent] if export.name == "export" else [export]  # a run stands for its export
    path = Path(os.path.expanduser(typed))
    if Path(os.path.realpath(path)) in folders:
        return True
    # A folder that is gone is known only by its name: the command may come from elsewhere, or the project has moved.
    names = (path.name,) if path.is_absolute() else tuple(name for name in path.parts if name != os.pardir)
    return not os.path.exists(path) and any(folder.parts[-len(names) :] == names for folder in folders)
