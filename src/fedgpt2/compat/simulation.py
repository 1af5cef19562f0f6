"""Let `simulate.program.run_simulation` take the observers and the run directories of 0a6a106."""

from collections.abc import Callable, ItemsView, KeysView, Mapping
from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import asdict

from fedgpt2.compat.runs import run_info, upgrade
from fedgpt2.config import SimulationConfig, path_of
from fedgpt2.config.flags import replace_values, values_of
from fedgpt2.event_loop import off_loop
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.observe.observer import Observer, RunEnd, RunStart
from fedgpt2.settings import Auto, plain
from fedgpt2.validator.run.round_lines import round_json
from fedgpt2.validator.run.settings import kept_settings

__all__ = ["as_dict", "todays_arguments"]


def as_dict(value: object) -> dict[str, Any]:
    """Return the argument of an observer's method as observers got it: a round as its line of rounds.jsonl."""
    values = round_json(value) if isinstance(value, RoundRecord) else value
    return msgspec.json.decode(msgspec.json.encode(values, enc_hook=plain), type=dict[str, Any])  # lists, no tuples


class _Row(dict[str, Any]):
    """An argument for an observer of either release: a dict that also has the attributes of its struct."""

    def __init__(self, struct: object) -> None:
        super().__init__(as_dict(struct))
        self._struct = struct

    def __getattr__(self, name: str) -> object:
        return getattr(vars(self).get("_struct"), name)


class _ReadAsDict:
    """Gives a struct the methods by which observers read the dict that they got."""

    __slots__ = ()

    def __getitem__(self, key: str) -> object:
        return as_dict(self)[key]

    def __contains__(self, key: str) -> bool:
        return key in as_dict(self)

    def get(self, key: str, default: object = None) -> object:
        return as_dict(self).get(key, default)

    def keys(self) -> KeysView[str]:
        return as_dict(self).keys()

    def items(self) -> ItemsView[str, object]:
        return as_dict(self).items()

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Struct) and isinstance(self, Struct) and asdict(self) == asdict(other)


class _Start(_ReadAsDict, RunStart, frozen=True):
    pass


class _Round(_ReadAsDict, RoundRecord, frozen=True):
    pass


class _End(_ReadAsDict, RunEnd, frozen=True):
    pass


_ALSO_DICTS: Mapping[type, type] = {RunStart: _Start, RoundRecord: _Round, RunEnd: _End}


class _Adapter(Observer):
    """Passes the events on to an observer of any release.

    Observers got dicts. One that is not derived from `Observer` still does; for the others, `row["round"]` works.
    """

    def __init__(self, observer: object) -> None:
        self._observer = observer

    def announce(self, line: str) -> None:
        self.event("announce" if isinstance(self._observer, Observer) else "notice", line)

    def event(self, name: str, value: object) -> None:
        if isinstance(value, Struct):
            derived = isinstance(self._observer, Observer)
            value = _ALSO_DICTS[type(value)](**asdict(value)) if derived else _Row(value)
        getattr(self._observer, name)(value)


async def todays_arguments(config: SimulationConfig, observer: object) -> tuple[SimulationConfig, Observer]:
    """Return the settings and the observer that a simulation uses; a run of a released version is migrated first."""
    shown = Observer() if observer is None else _Adapter(observer)
    if config.run.dir:
        config = await off_loop(_resuming, config, shown.notice)
    return config, shown


def _resuming(config: SimulationConfig, say: Callable[[str], None]) -> SimulationConfig:
    """Migrate the run in `run.dir` if that is needed; return `config` with that run's values in place of `auto`."""
    path = path_of("--run.dir", config.run.dir)
    upgrade(path, say)
    found = run_info(path) if path.is_dir() else None
    given = {key: value for key, value in values_of(config).items() if not isinstance(value, Auto)}
    return replace_values(config, kept_settings(path, found, given)) if found else config
