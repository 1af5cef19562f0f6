"""Find the rows that a run's initial model may have been trained on, so that no validation loss is measured on them.

All functions block, and raise RunDirectoryError.
"""

import os
from dataclasses import replace
from pathlib import Path, PurePath
from typing import Any, TypeVar

from fedgpt2.config import DataSource, ValidatorConfig
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.disk_cache import Store
from fedgpt2.data.held_out_rows import HELD_OUT_SHARE, Seen, Sides, SplitRule
from fedgpt2.data.manifest import Manifest, has_same_held_out, read_manifest
from fedgpt2.data.records.matching import find_files
from fedgpt2.data.sites.sealed_set import PROTECTED_SHARE
from fedgpt2.model.pretrained.json_files import read_json
from fedgpt2.run.migration.rows import sides_of
from fedgpt2.run.recipe import read_recipe, run_around
from fedgpt2.run.recipe_file import KEPT_ROWS, Recipe
from fedgpt2.run.respelt_rows import respelt_rows
from fedgpt2.run.settings import begun_run

_Data = TypeVar("_Data", bound=DataSource)

DRAW_FACT = "trained_from_draw"  # in an export's run.json: `Seen.lowest_draw`


def published_draw(recipe: Recipe, manifest: Manifest | None) -> float | None:
    """Return the draw below which no run has trained on a conversation, in whole thousandths; None if unknown."""
    if manifest and manifest.has_sites:
        return PROTECTED_SHARE if manifest.is_protected else HELD_OUT_SHARE if manifest.split else None
    return int(1000 * recipe.sides.seen.lowest_draw) / 1000 if recipe.sides and recipe.has_draws else None


def first_split(config: ValidatorConfig) -> SplitRule:
    """Return the rule by which a new run holds out rows.

    It is by questions, unless the initial model was trained on the same file and its export states no draw. That model
    may have had the file split by whole texts, so a split by questions would hold out rows that it has learnt.
    """
    facts = _initial_facts(config)
    return SplitRule.TEXT if _had_same_file(config, facts) and DRAW_FACT not in facts else SplitRule.QUESTION


def earlier_rows(config: ValidatorConfig, corpus: Corpus) -> Seen:
    """Return the rows on which the initial model of the run in `--run.dir` may have been trained. Blocking."""
    if own := begun_run(config):
        return (read_recipe(own).sides or Sides()).earlier
    facts = _initial_facts(config)
    run = _initial_run(config)
    has_same_file = _had_same_file(config, facts)
    if run and (sides := sides_of(config.data, run) if has_same_file else read_recipe(run).sides):
        data = with_initial_records(config, config.data)
        return sides.seen | respelt_rows(data, run, sides) if has_same_file else sides.seen
    draw = facts.get(DRAW_FACT)
    if isinstance(draw, float) and corpus.manifest.packed:  # any file may have the rows, so some are left to measure on
        return Seen.from_draw(draw) if draw >= PROTECTED_SHARE or has_same_file else Seen()
    former = read_manifest(run) if run else None
    if not (former and has_same_file):
        return Seen()
    is_same_split = not former.trained_on_held_out and has_same_held_out(former, corpus.source)
    return Seen() if is_same_split and former.split == corpus.manifest.split else Seen.from_draw(0.0)


def with_initial_records(config: ValidatorConfig, data: _Data) -> _Data:
    """Return the `data` of a new run with the records of the run from which it goes on, if their files are gone.

    Files that are there get today's reading. Also raises CorpusError or UsageError, as listing them does.
    """
    run = _initial_run(config) if _had_same_file(config, _initial_facts(config)) else None
    if run is None or data.kept_rows or begun_run(config) or data.source in ("sample", "refinedweb"):
        return data
    former = replace(data, kept_rows=str(run / KEPT_ROWS))
    _, kept = find_files(former, Store.open(data.cache, data.cache_gb))
    is_gone = kept and kept.missing == (data.source,) and kept.header.kind != "pages"
    return former if is_gone else data


def _initial_run(config: ValidatorConfig) -> Path | None:
    """Return the directory of the run whose export is `--model.init`, if that is still in it."""
    return run_around(Path(config.model.init).expanduser()) if _initial_facts(config) else None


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
