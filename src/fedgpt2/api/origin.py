"""What a run or an export says of how its model was trained: from which model, and on which data."""

import os
from dataclasses import dataclass, replace
from pathlib import Path, PurePath
from typing import Any

from fedgpt2.api.card import is_export
from fedgpt2.api.runs import holds_run
from fedgpt2.config import DataSource
from fedgpt2.config.data import OFF
from fedgpt2.data.manifest import Manifest, has_same_held_out, read_manifest
from fedgpt2.data.own import split_rule
from fedgpt2.data.packed import packed_for
from fedgpt2.data.page_source import PageSource
from fedgpt2.data.prepared import RENDERED, PreparedSource
from fedgpt2.data.reading import NO_SPLIT
from fedgpt2.data.sides import Seen, Sides, SplitRule
from fedgpt2.data.sources import open_source
from fedgpt2.errors import CorpusError, UsageError
from fedgpt2.model.pretrained.bases.keeping import INITIAL
from fedgpt2.model.pretrained.download import REPOSITORY
from fedgpt2.model.pretrained.extras import SITES_FILE
from fedgpt2.model.pretrained.json_files import read_bytes, read_json
from fedgpt2.model.tokenizer.base import Tokenizer
from fedgpt2.model.tokenizer.ref import MOST_BYTES
from fedgpt2.reporting.ledger.run_info import RunInfo
from fedgpt2.settings import Auto
from fedgpt2.system.storage.moved import moved_to
from fedgpt2.terminal import shell_command
from fedgpt2.validator.run.inputs import located_data
from fedgpt2.validator.run.migration.reading import export_has_todays_split, rules_differ
from fedgpt2.validator.run.migration.steps import run_info
from fedgpt2.validator.run.recipe import DRAW_FACT, READING, OwnFiles, published_draw, read_recipe, run_around

__all__ = ["CHAT_FACT", "UNKNOWN_SPLIT_FACT", "Origin", "answers_advice", "origin_of"]

CHAT_FACT = "trained_on_conversations"  # in run.json
UNKNOWN_SPLIT_FACT = "split_unknown"  # there too: see `Origin.knows_split`


@dataclass(frozen=True)
class Origin:
    """How a model was trained. Of other people's models, nothing is known."""

    name: str = ""  # of the model
    init: str = ""  # the model that its run began from, as `--model` takes it
    data: DataSource | None = None  # as its run read it; an export without its run has only the names of the files
    manifest: Manifest | None = None  # of that data; None without the run, and with sites
    had_conversations: bool = False
    sites: Manifest | None = None  # by which sites read their files; `data` is then the host's, if its run is here
    own: OwnFiles | None = None  # of the host as a site, if its run is here
    info: RunInfo | None = None  # the config.json of its run, if that is here
    knows_split: bool = True  # False if the model may have been trained on what its data now holds out
    init_digest: str = ""  # of the weights of `init`, if that was a folder
    kept_init: str = ""  # the run's own copy of that folder
    sides: Sides | None = None  # of its data, if its run is here and has noted them
    lowest_draw: float | None = None  # see `Seen`; None if its conversations were not split by their questions

    def seen_in(self, source: DataSource) -> Seen:
        """Return the rows of `source` that the model is known, or likely, to have been trained on."""
        if self.sides:
            return self.sides.seen if self.was_trained_on(source) else Seen(self.sides.seen.keys)
        is_known = self.lowest_draw is not None and self.was_trained_on(source)
        return Seen.from_draw(0.0 if self.trained_on_all else self.lowest_draw or 0.0) if is_known else Seen()

    def unfit_to_report(self, source: DataSource) -> Seen:
        """Return the rows that a split of `source` must not call held out."""
        if self.sides:
            return self.sides.earlier if self.was_trained_on(source) and not source.held_out else self.seen_in(source)
        return self.seen_in(source) if self.data and not (self.data.held_out or self.sites) else Seen()

    @property
    def split(self) -> SplitRule:
        """The rule by which its conversations were held out."""
        if self.sites:
            return split_rule(self.sites)
        return SplitRule.TEXT if self.data and self.lowest_draw is None else SplitRule.QUESTION

    def was_trained_on(self, source: DataSource) -> bool:
        """Whether `source` names the data of the run. One that the user has left out does, if the run is here."""
        if self.data is None:
            return False
        has_run = bool(self.manifest or self.sites)
        if isinstance(source.source, Auto):
            return has_run
        named = PurePath(_place(source.source))
        trained = PurePath(_place(self.data.source))
        if not has_run or trained.parent.name == "records":  # those from memory are named by their digest
            return named.name == trained.name
        return os.path.realpath(named) == os.path.realpath(trained)

    @property
    def trained_on_all(self) -> bool:
        """Whether the run held nothing out."""
        if self.manifest:
            return self.manifest.split == NO_SPLIT
        if self.own:
            return not self.own.holds_out
        return self.data is not None and self.data.held_out == OFF

    def split_as_trained(self, source: DataSource) -> DataSource:
        """Return `source` with the run's settings for those that the user has left out, if it is the run's data.

        Raises UsageError if the run held nothing out.
        """
        if self.data is None or not self.was_trained_on(source):
            return source
        if self.trained_on_all and source.held_out in ("", OFF):
            cause = f"--data.held_out {OFF}" if self.data.held_out == OFF or not self.sites else "it has few rows"
            raise UsageError(
                f"{self.name} was trained on all of {self.data.source} ({cause}), so nothing is held "
                "out; name a file to measure with --data.source, and leave out --only_held_out"
            )
        typed = {name: value for name, value in vars(source).items() if value and not isinstance(value, Auto)}
        return replace(self.data, **typed)

    def holds_out_the_same(self, source: PageSource, tokenizer: Tokenizer) -> bool:
        """Whether `source`, opened by the manifest, has the run's held-out data; the other data may have changed."""
        manifest = self.manifest
        if manifest and manifest.packed and isinstance(source, PreparedSource) and source.name == RENDERED:
            source = packed_for(manifest, source, tokenizer)
        return manifest is not None and has_same_held_out(manifest, source)

    def has_todays_split(self, config: DataSource, tokenizer: Tokenizer) -> bool:
        """Whether the run's data `config` is split by the rules by which the run was. Blocking. Raises CorpusError."""
        if not (self.knows_split and self.manifest and self.info and self.info.reading_unconfirmed):
            return self.knows_split
        source = open_source(config, self.manifest)
        return not rules_differ(self.info, self.manifest, source) or self.holds_out_the_same(source, tokenizer)


def origin_of(name: str) -> Origin:
    """Return how the model in the run or export `name` was trained. Blocking. Raises UsageError or SetupError."""
    folder = Path(os.path.expanduser(name))
    if not name:
        return Origin(name)
    if holds_run(folder):
        return _of_run(name, folder)
    origin = _of_export(name, folder) if is_export(folder) else Origin(name)
    if not origin.sites and (sites := _sites_manifest(folder)):  # also in the folder that a site has got
        return Origin(name, origin.init, had_conversations=bool(sites.template), sites=sites)
    return origin


def _sites_manifest(folder: Path) -> Manifest | None:
    stated = read_bytes(folder / SITES_FILE, MOST_BYTES)
    try:
        return Manifest.from_bytes(stated) if stated else None
    except CorpusError as error:
        raise UsageError(f"{folder / SITES_FILE} is damaged ({error}); get the model again") from error


def _of_export(name: str, folder: Path) -> Origin:
    facts = read_json(folder / "run.json", dict[str, Any]) or {}
    if around := run_around(folder):
        return _of_run(name, around)
    match facts:
        case {"settings": {"model": dict(model), "data": dict(data)}}:
            init = str(model.get("init", ""))  # of a folder, only the last name is left, which many others have
            stated = {key: data[key] for key in READING if key in data}
            known = init if REPOSITORY.fullmatch(init) else ""
            knows_split = UNKNOWN_SPLIT_FACT not in facts and export_has_todays_split(facts)
            chats = CHAT_FACT in facts
            draw = facts.get(DRAW_FACT) if chats else None
            origin = Origin(name, known, DataSource(**stated), had_conversations=chats, knows_split=knows_split)
            return replace(origin, lowest_draw=draw if isinstance(draw, float) else None)
    return Origin(name)


def answers_advice(run: Path) -> str | None:
    """Return the line that names `evaluate --answers` for a run, if it has trained on conversations. Blocking."""
    origin = origin_of(str(run))
    if not (origin.had_conversations and origin.data and origin.knows_split):
        return None
    if origin.sites and not (origin.own and origin.own.has_conversations):
        return None
    flags: dict[str, object] = {"--answers": True, "--model": run}
    if not origin.trained_on_all:
        return f"count the right answers to the held-out questions with: {shell_command('fedgpt2 evaluate', flags)}"
    reading = {
        f"--data.{name}": getattr(origin.data, name) or None for name in ("source", "format", "encoding", "roles")
    }
    command = shell_command("fedgpt2 evaluate", flags | reading)
    return f"count the right answers to these questions, or better to others, with: {command}"


def _of_run(name: str, run: Path) -> Origin:
    recipe = read_recipe(run)
    manifest = read_manifest(run)
    stored = {f"data.{key}": value for key, value in recipe.data.items()}
    stored |= located_data(stored, recipe.called_from, run)
    data = DataSource(**{key.removeprefix("data."): value for key, value in stored.items()})  # type: ignore[arg-type]
    init = recipe.init
    if os.path.isabs(init) and not os.path.exists(init):
        places = (place for place in moved_to(init, run) if not place.is_relative_to(run.resolve()))
        init = str(next(places, init))
    origin = Origin(
        name,
        init,
        init_digest=recipe.init_digest,
        kept_init=str(run / INITIAL) if (run / INITIAL).is_dir() else "",
        had_conversations=bool(manifest and (manifest.template if manifest.has_sites else manifest.packed)),
        sides=recipe.sides,
        lowest_draw=published_draw(recipe, manifest),
    )
    if manifest and manifest.has_sites:  # the file of a validator that has no site of its own is only an example
        return replace(origin, sites=manifest, own=recipe.own, data=data if recipe.own else None)
    info = run_info(run)
    is_unknown = manifest.trained_on_held_out if manifest else info and info.reading_unconfirmed
    return replace(origin, data=data, manifest=manifest, info=info, knows_split=not is_unknown)


def _place(source: str) -> str:
    return os.path.expanduser(source.removeprefix("text:").removeprefix("parquet:"))
