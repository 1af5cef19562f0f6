"""Keep a protected run from sending weights that have learnt its rows without protection.

Noise cannot hide what the first weights already show. What they have learnt follows from the runs behind them: from
their directories, from the notes of `data.sites.learnt_rows`, and at least from the run.json of their exports.
"""

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path, PurePath

from msgspec import Struct

from fedgpt2.config import DataSource, ValidatorConfig
from fedgpt2.config.conditions import is_protected
from fedgpt2.data.sites.learnt_rows import Lesson, count_learnt, lesson_of, note, noted
from fedgpt2.errors import UsageError
from fedgpt2.model.pretrained.adapter_base import named_base
from fedgpt2.model.pretrained.adapter_config import is_adapter
from fedgpt2.model.pretrained.bases.safekeeping import INITIAL, KEPT
from fedgpt2.model.pretrained.json_files import read_json
from fedgpt2.reporting.observe.observer import Observer, Waiting
from fedgpt2.run.input_paths import located_data
from fedgpt2.run.recipe import read_recipe, run_around
from fedgpt2.run.settings import has_checkpoint
from fedgpt2.setting_fields import part_of
from fedgpt2.validator.miners.receipts import CalledOff
from fedgpt2.validator.sites.asking import POLL_SECONDS

_LAST_WORD_SECONDS = 1.0
_ADVICE = "give --model.init a model that has not, such as the published one from which it was made"


class _Data(Struct, frozen=True):
    source: str = ""
    sites: int = 0


class _Settings(Struct, frozen=True):
    data: _Data = _Data()


class _Miner(Struct):
    hotkey: str = ""


class _Facts(Struct):
    """The part of an export's run.json that tells of its data."""

    run_id: str | None = None
    privacy: object = None  # only a protected run has it
    settings: _Settings = _Settings()
    miners: list[_Miner] = []


def note_export(export: Path, run: Path) -> None:
    """Note what the model of a run has learnt, since its `export` may outlive the directory. Blocking."""
    facts = _facts_of(export)
    if facts.run_id:
        note(facts.run_id, _of_run(facts, run, set()))


def _facts_of(export: Path) -> _Facts:
    return read_json(export / "run.json", _Facts) or _Facts()


def _of_model(folder: Path, visited: set[Path]) -> Iterator[Lesson]:
    facts = _facts_of(folder)
    if facts.run_id:
        yield from noted(facts.run_id)
        run = run_around(folder)
        copies = [(run / name).resolve() for name in (INITIAL, KEPT)] if run else []  # that run has not trained them
        yield from _of_run(facts, None if folder.resolve() in copies else run, visited)


def _of_run(facts: _Facts, run: Path | None, visited: set[Path]) -> Iterator[Lesson]:
    """Yield the lessons of the run with these `facts`, and with its directory also those of the runs before it."""
    run_id = facts.run_id or ""
    stated = facts.settings.data
    if stated.sites and not facts.privacy:
        yield Lesson(run_id=run_id, sites=tuple(miner.hotkey for miner in facts.miners))
    if run is None:
        if not stated.sites:
            yield Lesson(run_id=run_id, file_name=_file_name(stated.source))
        return
    recipe = read_recipe(run)
    if not facts.privacy and (recipe.own or not stated.sites):
        stored = {f"data.{name}": value for name, value in recipe.data.items()}
        stored |= located_data(stored, recipe.called_from, run)
        data = DataSource(**{key.removeprefix("data."): value for key, value in stored.items()})  # type: ignore[arg-type]
        if recipe.sides or not any(each.run_id == run_id and each.keys for each in noted(run_id)):
            yield lesson_of(run_id, data, recipe.sides)
    yield from _before(run, visited)


def _before(run: Path, visited: set[Path]) -> Iterator[Lesson]:
    """Yield the lessons of the model from which the run in a folder has begun."""
    if run.resolve() in visited:
        return
    visited.add(run.resolve())
    copies = [folder for folder in (run / INITIAL, run / KEPT) if folder.is_dir()]
    init = Path(read_recipe(run).init)
    if init.is_absolute() and (not copies or _facts_of(init).run_id == _facts_of(copies[0]).run_id):
        copies.append(init)  # only there may the directory of its run be known
    for folder in copies:
        yield from _of_model(folder, visited)


def _file_name(source: str) -> str:
    return PurePath(source.rpartition(":")[2]).name


@dataclass
class InitialModel:
    """Decides which sites may get the model with which a run has begun."""

    sites: frozenset[str] = frozenset()  # the hotkeys of those that have trained it without protection
    refusal: str = ""  # the line for the host, if the model has learnt the host's own rows
    _told: set[str] = field(default_factory=set)

    @classmethod
    def of(cls, config: ValidatorConfig, run: Path, *, is_site: bool) -> "InitialModel":
        """Find what the initial model of the run in a folder has learnt. `is_site`: whether the host is one. Blocking.

        Raises UsageError, CorpusError or RunDirectoryError.
        """
        if not is_protected(config):
            return cls()
        is_new = not has_checkpoint(run)
        lessons = list(_before(run, set()))
        init = Path(config.model.init).expanduser()
        if is_new and init.is_dir() and is_adapter(init):
            lessons += _of_model(named_base(init, with_weights=False), set())
        refusal = _refusal(config, lessons) if lessons and is_new and is_site else ""
        return cls(frozenset(hotkey for lesson in lessons for hotkey in lesson.sites), refusal)

    def why_refused(self, hotkey: str) -> str | None:
        """Return why a site gets nothing of the model; None if it may. Any thread may call this."""
        if self.refusal:
            self._told.add(hotkey)
            return CalledOff("its model has learnt the host's rows without protection")
        if hotkey in self.sites:
            return (
                f"the run's model has learnt this site's rows without protection: the host must {_ADVICE}; or, if the "
                "site has other rows now, it gives their file another name"
            )
        return None

    async def check(self, sites: int, observer: Observer) -> None:
        """Raise the `refusal`, if any, as a UsageError. The `sites` hear it first, or they would call for ever."""
        if not self.refusal:
            return
        if sites > 1:
            observer.announce(self.refusal)
            observer.waiting(Waiting("waiting only to tell the other sites; Ctrl-C ends this", is_held_up=True))
            while len(self._told) < sites:  # noqa: ASYNC110  (another thread adds them)
                await asyncio.sleep(POLL_SECONDS)
            await asyncio.sleep(_LAST_WORD_SECONDS)
        raise UsageError(self.refusal)


def _refusal(config: ValidatorConfig, lessons: list[Lesson]) -> str:
    own = part_of(config.data, DataSource)
    model = f"--model.init {config.model.init}"
    if count := count_learnt(own, lessons):
        return (
            f"{model} has learnt {count:,} of the rows or texts in {own.source} without protection, which noise "
            f"cannot hide any more: {_ADVICE}"
        )
    known = {lesson.run_id for lesson in lessons if lesson.keys or lesson.data}
    if any(lesson.file_name == _file_name(own.source) and lesson.run_id not in known for lesson in lessons):
        return (
            f"{model} has learnt the rows of a file named {_file_name(own.source)} without protection, and noise "
            f"cannot hide them any more: {_ADVICE}; or, if yours has other rows, give it another name"
        )
    return ""
