"""Bring a run of an earlier release up to date: first check that it can go on, and only then change its folder."""

import os
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from itertools import count, filterfalse
from pathlib import Path

from msgspec import structs

from fedgpt2.config import DataSource, ValidatorConfig, path_of
from fedgpt2.config.data import READING
from fedgpt2.data.manifest import Manifest, read_manifest
from fedgpt2.data.preparation.spool import Progress
from fedgpt2.data.records.kept import RECORDS, Kept
from fedgpt2.errors import CorpusError, RunDirectoryError, UnreadableTextError
from fedgpt2.model.pretrained.initial_model import with_size
from fedgpt2.run.directory import check_same_run
from fedgpt2.run.migration.converted_copy import readable
from fedgpt2.run.migration.in_place import upgrade
from fedgpt2.run.migration.kept_lines import former_files
from fedgpt2.run.migration.manifest import manifest_to_check
from fedgpt2.run.migration.releases import is_earlier, run_info
from fedgpt2.run.migration.rows import data_as_read, sides_of
from fedgpt2.run.recipe import read_recipe
from fedgpt2.run.recipe_file import KEPT_ROWS, write_recipe
from fedgpt2.run.settings import has_checkpoint, new_run_advice, resolve_for_run
from fedgpt2.system.storage.files import disk_errors
from fedgpt2.system.storage.locks import exclusive
from fedgpt2.terminal import shell_command, shell_flags
from fedgpt2.validator.migrated_accounts import RANKING_CONVERSION
from fedgpt2.validator.settings_check import check_sequence
from fedgpt2.validator.startup import open_text


def needs_upgrade(config: ValidatorConfig) -> bool:
    """Whether `--run.dir` holds a run that an earlier release has last trained. Blocking."""
    info = run_info(path_of("--run.dir", config.run.dir))
    return info is not None and is_earlier(info)


def upgrade_run(config: ValidatorConfig, say: Callable[[str], None]) -> None:
    """Do `check_run` and then `migrate_run`. Blocking."""
    check_run(config)
    migrate_run(config, say)


def check_run(config: ValidatorConfig, progress: Progress | None = None) -> None:
    """Raise the error of a start if the run in `--run.dir` cannot go on with these typed settings, or with its data.

    Blocking. It writes nothing to the run, so it may be abandoned.
    """
    run = path_of("--run.dir", config.run.dir)
    is_leader = not (config.follow or config.takeover.validators)  # the others get their settings from one
    if _has_data(config) and is_leader:
        with readable(run, lambda _line: None, RANKING_CONVERSION) as view:
            _check(replace(config, run=replace(config.run, dir=str(view))), run, progress)


def migrate_run(config: ValidatorConfig, say: Callable[[str], None]) -> None:
    """Migrate the run in `--run.dir`. Blocking. Raises as `upgrade` does; after an error or a kill, call it again."""
    run = path_of("--run.dir", config.run.dir)
    upgrade(run, say, RANKING_CONVERSION)
    if _has_data(config):
        with exclusive(run, "is in use by another validator; choose another --run.dir"), disk_errors(run):
            _note_rows(config, run, say)


def _has_data(config: ValidatorConfig) -> bool:
    return has_checkpoint(path_of("--run.dir", config.run.dir)) and not config.data.sites


def _check(typed: ValidatorConfig, run: Path, progress: Progress | None) -> None:
    config = resolve_for_run(with_size(typed))
    try:
        corpus = open_text(config, progress)
    except UnreadableTextError as error:
        way_on = f"{run} cannot go on so, but a new run can, from its weights; add that to: {_new_run(config, run)}"
        raise UnreadableTextError(f"{error}; {way_on}") from error
    except CorpusError as error:
        raise CorpusError(
            f"{error}; {run} is of an earlier version, and needs its data once more to keep it"
        ) from error
    with closing(corpus):
        check_sequence(config, corpus.manifest)
        _check_same_data(config, manifest_to_check(config, corpus), run)


def _check_same_data(config: ValidatorConfig, manifest: Manifest, run: Path) -> None:
    try:
        check_same_run(config, manifest, started=True)
    except RunDirectoryError as error:
        check_same_run(config, read_manifest(run) or manifest, started=True)  # names any other difference
        raise RunDirectoryError(
            f"{run} holds a run with another data set or other --data settings, or an earlier version has misread "
            f"{config.data.source}; go on from its weights with: {_new_run(config, run)}"
        ) from error


def _new_run(config: ValidatorConfig, run: Path) -> str:
    """Return the command that trains the weights of the `run` on its data, as that is read today."""
    adapters = config.model.shape.lora
    free = (f"{os.path.normpath(run if run.name else run.resolve())}-{number}" for number in count(2))
    flags: dict[str, object] = {"--model.init": run, "--lora.rank": adapters.rank if adapters else None}
    flags |= {f"--data.{name}": getattr(config.data, name) or None for name in READING}
    return shell_command("fedgpt2 train", flags | {"--run.dir": next(filterfalse(os.path.exists, free))})


def _note_rows(config: ValidatorConfig, run: Path, say: Callable[[str], None]) -> None:
    """Store which rows the run has trained on, and their records if its files are now read otherwise.

    Those of today's reading are kept when the run is opened, as in every run.
    """
    data = data_as_read(config.data, run)
    recipe = read_recipe(run)
    if recipe.sides is None and (sides := sides_of(data, run)):
        write_recipe(run, structs.replace(recipe, sides=sides, has_draws=False))
    own = run / KEPT_ROWS / RECORDS
    if data.kept_rows and not own.exists() and (kept := Kept.at(Path(data.kept_rows, RECORDS))):
        kept.copy_to(own)
        say(_kept_notice(config, data, run))
    for file in former_files(own.parent) if own.exists() else ():
        file.unlink()


def _kept_notice(config: ValidatorConfig, data: DataSource, run: Path) -> str:
    manifest = read_manifest(run)
    line = (
        f"this version reads {data.source} otherwise, so the run goes on with its former rows and validation set, "
        f"which are now in {run / KEPT_ROWS}; for today's reading, {new_run_advice(config)}"
    )
    if manifest and not manifest.must_be_sent:
        flag = shell_flags({"--data.kept_rows": "FOLDER"})
        line += f"; a miner with its own copy of the data needs that folder too, as {flag}"
    return line
