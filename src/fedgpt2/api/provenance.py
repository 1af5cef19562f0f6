"""What a run or an export says of how its model was trained: from which model, and on which data."""

import os
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path, PurePath
from typing import Any, NamedTuple

from fedgpt2.api.exporting.model_card import is_export
from fedgpt2.api.runs import holds_run
from fedgpt2.api.site_split import is_split_as_trained
from fedgpt2.config import DataSource
from fedgpt2.config.data import NO_FILES, OFF, READING
from fedgpt2.data.formats.open_file import Document
from fedgpt2.data.held_out_rows import Seen, Sides, SplitRule
from fedgpt2.data.manifest import Manifest, has_same_held_out, read_manifest
from fedgpt2.data.packing.packed_pages import packed_for
from fedgpt2.data.page_source import PageSource
from fedgpt2.data.preparation.prepared_file import RENDERED, PreparedSource
from fedgpt2.data.reading_rules import NO_SPLIT
from fedgpt2.data.records.matching import IN_MEMORY
from fedgpt2.data.sites.own_data import count_held_out, open_own, split_rule
from fedgpt2.data.sites.own_records import read_records
from fedgpt2.data.sites.sealed_file import HELD_OUT, read_sealed
from fedgpt2.data.sources import open_source
from fedgpt2.errors import CorpusError, UsageError
from fedgpt2.model.chat.template import ChatTemplate
from fedgpt2.model.pretrained.bases.safekeeping import INITIAL
from fedgpt2.model.pretrained.download import REPOSITORY
from fedgpt2.model.pretrained.extras import SITES_FILE
from fedgpt2.model.pretrained.json_files import read_bytes, read_json
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.model.tokenizer.ref import MOST_BYTES
from fedgpt2.run.input_paths import located_data
from fedgpt2.run.migration.manifest import export_has_todays_split, rules_differ
from fedgpt2.run.migration.releases import is_before_records, run_info
from fedgpt2.run.migration.rows import data_as_read
from fedgpt2.run.recipe import read_recipe, run_around
from fedgpt2.run.recipe_file import KEPT_ROWS, OwnFiles
from fedgpt2.run.respelt_rows import respelt_rows
from fedgpt2.run.run_info import RunInfo
from fedgpt2.run.trained_rows import DRAW_FACT, published_draw
from fedgpt2.setting_fields import Auto
from fedgpt2.system.storage.moved_paths import moved_to
from fedgpt2.terminal import shell_command

CHAT_FACT = "trained_on_conversations"  # in run.json
UNKNOWN_SPLIT_FACT = "split_unknown"  # there too: see `Origin.knows_split`


class HeldOutRows(NamedTuple):
    """Rows that are held out one by one."""

    manifest: Manifest  # by which they are read
    rows: list[Document]
    name: str  # of their files


@dataclass(frozen=True)
class Origin:
    """How a model was trained. Of other people's models, nothing is known."""

    name: str = ""  # of the model
    init: str = ""  # the model that its run began from, as `--model` takes it
    data: DataSource | None = None  # as its run read it; an export without its run has only the names of the files
    manifest: Manifest | None = None  # of that data; None without the run, and with sites
    had_conversations: bool = False
    info: RunInfo | None = None  # the config.json of its run, if that is here
    knows_split: bool = True  # False if the model may have been trained on what its data now holds out
    init_digest: str = ""  # of the weights of `init`, if that was a folder
    kept_init: str = ""  # the run's own copy of that folder
    sides: Sides | None = None  # of its data, if its run is here and has noted them
    run: Path | None = None  # its directory, if that is here
    lowest_draw: float | None = None  # see `Seen`; None if its conversations were not split by their questions

    def seen_in(self, source: DataSource) -> Seen:
        """Return the rows of `source` that the model is known, or likely, to have been trained on."""
        if self.sides and self.run and self.was_trained_on(source) and not isinstance(source.source, Auto):
            return self.sides.seen | respelt_rows(source, self.run, self.sides)
        if self.sides:
            return self.sides.seen if self.was_trained_on(source) else Seen(self.sides.seen.keys)
        is_known = self.lowest_draw is not None and self.was_trained_on(source)
        return Seen.from_draw(0.0 if self.trained_on_all else self.lowest_draw or 0.0) if is_known else Seen()

    def with_records(self, source: DataSource) -> DataSource:
        """Return `source` with the records that the run keeps, if it names the run's data."""
        if self.run is None or source.kept_rows or not self.was_trained_on(source):
            return source
        return replace(source, kept_rows=str(self.run / KEPT_ROWS))

    def unfit_to_report(self, source: DataSource) -> Seen:
        """Return the rows that a split of `source` must not call held out."""
        if self.sides:
            return self.sides.earlier if self.was_trained_on(source) and not source.held_out else self.seen_in(source)
        return self.seen_in(source) if self.data and not self.data.held_out else Seen()

    @property
    def split(self) -> SplitRule:
        """The rule by which its conversations were held out."""
        return SplitRule.TEXT if self.data and self.lowest_draw is None else SplitRule.QUESTION

    @property
    def has_run(self) -> bool:
        """Whether the directory of its run is here."""
        return self.manifest is not None

    @property
    def template(self) -> ChatTemplate | None:
        """The template on which the split depends, if the model's own may differ from it."""
        return None

    @property
    def shared_manifest(self) -> str:
        """What an export passes on of how its data was read: see `Usage.sites_manifest`."""
        return ""

    @property
    def has_questions(self) -> bool:
        """Whether its data may have held-out conversations."""
        return bool(self.manifest and self.manifest.packed)

    @property
    def has_unseen_rows(self) -> bool:
        """False if the runs before its own may have trained on all that it has held out."""
        sides = self.sides
        return not (sides and sides.held_out and all(map(sides.earlier.has, sides.held_out.values())))

    def held_out_rows(self, typed: DataSource) -> HeldOutRows | None:
        """Return the held-out rows; None if they follow from `held_out_split`. Blocking."""
        return None

    def held_out_split(self, typed: DataSource, tokenizer: Tokenizer) -> tuple[DataSource, Manifest] | None:
        """Return the settings and the manifest with which its rows were split; None: as `train` does."""
        return None

    def by_heart(self, source: DataSource) -> str:
        """Return a warning if the model may have been trained on rows of `source` that `seen_in` does not know."""
        if not self.was_trained_on(source) or self.seen_in(source):
            return ""
        advice = "" if self.trained_on_all else "; add --only_held_out for questions that it has not seen"
        return f"{self.name} was trained on {source.source}, so this shows what it has learnt by heart{advice}"

    def was_trained_on(self, source: DataSource) -> bool:
        """Whether `source` names the data of the run. One that the user has left out does, if the run is here."""
        if self.data is None:
            return False
        if isinstance(source.source, Auto):
            return self.has_run
        named = PurePath(_place(source.source))
        trained = PurePath(_place(self.data.source))
        if not self.has_run or trained.parent.name == IN_MEMORY:  # those from memory are named by their digest
            return named.name == trained.name
        return os.path.realpath(named) == os.path.realpath(trained)

    @property
    def trained_on_all(self) -> bool:
        """Whether the run held nothing out."""
        if self.manifest:
            return self.manifest.split == NO_SPLIT
        return self.data is not None and self.data.held_out == OFF

    def split_as_trained(self, source: DataSource) -> DataSource:
        """Return `source` with the run's settings for those that the user has left out, if it is the run's data.

        Raises UsageError if the run held nothing out.
        """
        if self.data is None or not self.was_trained_on(source):
            return source
        if self.trained_on_all and source.held_out in ("", OFF):
            cause = f"--data.held_out {OFF}" if self.data.held_out == OFF or self.manifest else "it has few rows"
            raise UsageError(
                f"{self.name} was trained on all of {self.data.source} ({cause}), so nothing is held "
                "out; name a file to measure with --data.source, and leave out --only_held_out"
            )
        typed = {name: value for name, value in vars(source).items() if value and not isinstance(value, Auto)}
        data = replace(self.data, **typed)
        return data_as_read(data, self.run) if self.run else data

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


@dataclass(frozen=True, kw_only=True)
class SitesOrigin(Origin):
    """How sites have trained a model. `data` is the host's, if its run is here; a site names its own files."""

    sites: Manifest  # by which they have read their files
    own: OwnFiles | None = None  # of the host as a site
    is_here: bool = False  # see `has_run`
    run_id: str = ""
    is_earlier: bool = False  # whether the sites may have read their files otherwise than this version does

    def unfit_to_report(self, source: DataSource) -> Seen:
        """See `Origin`. All sites split by one rule."""
        return super().unfit_to_report(source) if self.sides else Seen()

    @property
    def split(self) -> SplitRule:
        """See `Origin`."""
        return split_rule(self.sites)

    @property
    def has_run(self) -> bool:
        """See `Origin`."""
        return self.is_here

    @property
    def template(self) -> ChatTemplate | None:
        """See `Origin`. It has the run's date."""
        return self.sites.template

    @property
    def shared_manifest(self) -> str:
        """See `Origin`."""
        return self.sites.to_bytes().decode()

    @property
    def has_questions(self) -> bool:
        """See `Origin`."""
        return self.own.has_conversations if self.own else True

    @property
    def trained_on_all(self) -> bool:
        """See `Origin`."""
        return bool(self.own and not self.own.holds_out)

    def by_heart(self, source: DataSource) -> str:
        """See `Origin`."""
        if self.data:
            return super().by_heart(source)
        return f"if a site has trained on {source.source}, this shows what {self.name} has learnt by heart"

    def held_out_rows(self, typed: DataSource) -> HeldOutRows | None:
        """See `Origin`. Raises UsageError or CorpusError."""
        if not self.sites.is_protected:
            return None
        config = self._own_files(typed)
        if self.lowest_draw == 0 and not config.person:
            raise UsageError(
                f"sites of {self.name} have held out whole persons; add --data.person as your site has had it, or none"
            )
        kept = self.run / KEPT_ROWS / HELD_OUT if self.run and self.was_trained_on(typed) else None
        if kept and kept.exists() and not typed.held_out:
            sealed = read_sealed(kept)
        else:
            self._check_split(typed, config)
            sealed = read_records(config).sealed()
        rows = [record.content for unit in sealed.side(held_out=True) for record in unit.records]
        if not rows:
            raise _holds_nothing_out(config)
        return HeldOutRows(self.sites, rows, config.source)

    def held_out_split(self, typed: DataSource, tokenizer: Tokenizer) -> tuple[DataSource, Manifest]:
        """See `Origin`. Blocking. Raises CorpusError, and UsageError if the site holds nothing out."""
        config = self._own_files(typed)
        try:
            self._check_split(typed, config)
            with closing(open_own(config, self.sites, tokenizer)) as data:
                holds_out = count_held_out(data, 1)
        except CorpusError as error:
            if not isinstance(typed.source, Auto):
                raise
            raise CorpusError(f"the host's data in {self.name}: {error}; name a file with --data.source") from error
        if not holds_out:
            raise _holds_nothing_out(config)
        return config, self.sites

    def _check_split(self, typed: DataSource, config: DataSource) -> None:
        """Raise UsageError unless it is certain that the site has not trained on what `config` now holds out."""
        hosted = self.run if self.was_trained_on(typed) else None
        is_known = self.own.knows_split if hosted and self.own else not self.is_earlier
        if is_known or typed.held_out not in ("", NO_FILES, OFF):
            return
        if not is_split_as_trained(config, self.sites, self.run_id, hosted):
            raise UsageError(
                f"an earlier version may have read {config.source} otherwise, so {self.name} may have been trained on "
                "what is now held out; name a file of other data with --data.source, and leave out --only_held_out"
            )

    def _own_files(self, typed: DataSource) -> DataSource:
        config = self.split_as_trained(typed)
        if isinstance(config.source, Auto):
            raise UsageError(
                f"{self.name} was trained by sites, which have kept their data; name your site's with --data.source, "
                "and add --only_held_out"
            )
        return replace(config, cache=typed.cache, cache_gb=typed.cache_gb)


def _holds_nothing_out(config: DataSource) -> UsageError:
    return UsageError(
        f"a site trains on all of {config.source}, and holds nothing out; name a file to measure with "
        "--data.source, and leave out --only_held_out"
    )


def origin_of(name: str) -> Origin:
    """Return how the model in the run or export `name` was trained. Blocking. Raises UsageError or SetupError."""
    folder = Path(os.path.expanduser(name))
    if not name:
        return Origin(name)
    if holds_run(folder):
        return _of_run(name, folder)
    origin = _of_export(name, folder) if is_export(folder) else Origin(name)
    if not origin.has_run and (sites := _sites_manifest(folder)):  # also in the folder that a site has got
        facts = read_json(folder / "run.json", dict[str, Any]) or {}
        versions = facts.get("versions")
        return SitesOrigin(
            name,
            origin.init,
            had_conversations=bool(sites.template),
            lowest_draw=0.0 if facts.get(DRAW_FACT) == 0 else None,  # as with persons
            sites=sites,
            run_id=str(facts.get("run_id", "")),
            is_earlier=isinstance(versions, dict) and is_before_records(versions),
        )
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
    if not (origin.had_conversations and origin.data and origin.knows_split and origin.has_questions):
        return None
    flags: dict[str, object] = {"--answers": True, "--model": run}
    if not origin.trained_on_all and origin.has_unseen_rows:
        return f"count the right answers to the held-out questions with: {shell_command('fedgpt2 evaluate', flags)}"
    reading = {
        f"--data.{name}": getattr(origin.data, name) or None
        for name in ("source", "format", "encoding", "sheet", "roles")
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
        had_conversations=bool(manifest and manifest.packed),
        sides=recipe.sides,
        lowest_draw=0.0 if data.person_column else published_draw(recipe, manifest),
    )
    info = run_info(run)
    if manifest and manifest.has_sites:  # the file of a validator that has no site of its own is only an example
        origin = replace(origin, had_conversations=bool(manifest.template))
        origin = replace(origin, data=data, run=run) if recipe.own else origin
        run_id, is_earlier = (info.run_id, is_before_records(info.versions)) if info else ("", False)
        return SitesOrigin(
            **vars(origin), sites=manifest, own=recipe.own, is_here=True, run_id=run_id, is_earlier=is_earlier
        )
    is_unknown = manifest.trained_on_held_out if manifest else info and info.reading_unconfirmed
    return replace(origin, data=data, manifest=manifest, info=info, run=run, knows_split=not is_unknown)


def _place(source: str) -> str:
    return os.path.expanduser(source.removeprefix("text:").removeprefix("parquet:"))
