"""The rows that a run has trained on and held out: its file of them, and what it takes over from earlier runs."""

import os
from pathlib import Path, PurePath
from typing import Any

import msgspec

from fedgpt2.config import ValidatorConfig, path_of
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.manifest import Manifest, has_same_held_out, read_manifest
from fedgpt2.data.prepared import PreparedSource
from fedgpt2.data.rows import PROTECTED_SHARE
from fedgpt2.data.sides import HELD_OUT_SHARE, Seen, Sides, SplitRule
from fedgpt2.errors import RunDirectoryError
from fedgpt2.model.pretrained.json_files import read_json
from fedgpt2.system.storage.files import disk_errors, write_durably
from fedgpt2.validator.run.settings import has_checkpoint

__all__ = [
    "DRAW_FACT",
    "SIDES_FILE",
    "earlier_rows",
    "first_split",
    "published_draw",
    "run_around",
    "store_sides",
    "stored_sides",
]

DRAW_FACT = "trained_from_draw"  # in an export's run.json: `Seen.lowest_draw`
SIDES_FILE = "sides.msgpack"
_ALL = Seen.from_draw(0.0)


def stored_sides(run: Path) -> Sides | None:
    """Return the sides of the run in a folder; None if it has noted none. Blocking. Raises RunDirectoryError."""
    file = run / SIDES_FILE
    try:
        with disk_errors(file):
            return msgspec.msgpack.decode(file.read_bytes(), type=Sides) if file.exists() else None
    except msgspec.DecodeError as error:
        raise RunDirectoryError(f"{file} is damaged: {error}; restore it from a backup of the run") from error


def store_sides(run: Path, corpus: Corpus) -> None:
    """Note the sides of a run's data, if its rows are known. Blocking. Raises DiskFullError or RunDirectoryError."""
    is_known = isinstance(corpus.source, PreparedSource) and not corpus.manifest.trained_on_held_out
    if not (has_checkpoint(run) and (run / SIDES_FILE).exists()) and (is_known or corpus.earlier):
        own = corpus.source.sides() if is_known and isinstance(corpus.source, PreparedSource) else Sides()
        sides = msgspec.structs.replace(own, earlier=corpus.earlier)
        write_durably(run / SIDES_FILE, msgspec.msgpack.encode(sides), mode=0o600)


def published_draw(run: Path, manifest: Manifest | None) -> float | None:
    """Return the draw below which no run has trained on a conversation, in whole thousandths; None if unknown."""
    if manifest and manifest.has_sites:
        return PROTECTED_SHARE if manifest.is_protected else HELD_OUT_SHARE if manifest.split else None
    if (sides := stored_sides(run)) is None:
        return None
    return int(1000 * sides.seen.lowest_draw) / 1000


def run_around(export: Path) -> Path | None:
    """Return the directory of the run whose export is the folder `export`, if that is still in it."""
    around = export.resolve().parent
    facts = read_json(export / "run.json", dict[str, Any]) if (around / "ledger.sqlite").is_file() else None
    found = read_json(around / "config.json", dict[str, Any]) if facts else None
    return around if facts and found and found.get("run_id") == facts.get("run_id") else None


def first_split(config: ValidatorConfig) -> SplitRule:
    """Return the rule of a new run. It is that of the run from which it goes on, if only that keeps the rows' sides."""
    facts = _initial_facts(config)
    return SplitRule.TEXT if _had_same_file(config, facts) and DRAW_FACT not in facts else SplitRule.QUESTION


def earlier_rows(config: ValidatorConfig, corpus: Corpus) -> Seen:
    """Return the rows on which the initial model of the run in `--run.dir` may have been trained. Blocking."""
    own = path_of("--run.dir", config.run.dir)
    if has_checkpoint(own):
        return (stored_sides(own) or Sides()).earlier
    facts = _initial_facts(config)
    run = run_around(Path(config.model.init).expanduser()) if facts else None
    if run and (sides := stored_sides(run)):
        return sides.seen
    has_same_file = _had_same_file(config, facts)
    draw = facts.get(DRAW_FACT)
    if isinstance(draw, float) and corpus.manifest.packed:  # any file may have the rows, so some are left to measure on
        return Seen.from_draw(draw) if draw >= PROTECTED_SHARE or has_same_file else Seen()
    former = read_manifest(run) if run else None
    if not (former and has_same_file):
        return Seen()
    is_same_split = not former.trained_on_held_out and has_same_held_out(former, corpus.source)
    return Seen() if is_same_split and former.split == corpus.manifest.split else _ALL


def _initial_facts(config: ValidatorConfig) -> dict[str, Any]:
    """Return the run.json of `--model.init`; nothing unless that is an export."""
    folder = Path(os.path.expanduser(config.model.init))
    is_folder = config.model.init and folder.is_dir()
    return (read_json(folder / "run.json", dict[str, Any]) if is_folder else None) or {}


def _had_same_file(config: ValidatorConfig, facts: dict[str, Any]) -> bool:
    match facts:
        case {"settings": {"data": {"source": str(source)}}}:
            return PurePath(source.rpartition(":")[2]).name == PurePath(config.data.source.rpartition(":")[2]).name
    return False
