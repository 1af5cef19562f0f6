"""Let released programs import modules and names by their former paths.

`MOVED` is the table. Each package that has lost a module gets one more entry in its `__path__`, whose finder serves the
table, so the imports of other packages are not touched. Type checkers run no code, so `setup.py` writes the same table
into the wheel as stubs. It runs this file before any dependency is installed, so import only the standard library here.
"""

import importlib
import pkgutil
import sys
from collections.abc import Iterator, Mapping
from importlib.abc import Loader, PathEntryFinder
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType

__all__ = ["MOVED", "add_former_names_of", "add_former_paths", "add_former_paths_of", "forward", "stubs", "todays_path"]

MOVED: Mapping[str, str] = {
    # packages, with all that is in them, and modules
    "aggregation": "validator.aggregation",
    "api.planned_run": "api.forecast",
    "audit": "validator.audit",
    "bench": "tools.bench",
    "chain": "network.chain",
    "chaos": "tools.chaos",
    "chaos.leadership": "tools.chaos.federation",
    "chat": "model.chat",
    "codec": "training.codec",
    "codec.deadzone": "compat.codecs.deadzone",
    "codec.largest": "compat.codecs.largest",
    "codec.signs": "compat.codecs.signs",
    "config.base_model": "config.model",
    "config.inviting": "config.network",
    "config.takeover": "config.following",
    "conformance": "tools.conformance",
    "dashboard": "reporting.dashboard",
    "dashboard.readers": "reporting.dashboard.server",
    "data.formats.former_layouts": "compat.layouts",
    "data.own_folders": "data.listing",
    "data.pages": "data.page_source",
    "data.tokenizer": "model.tokenizer.gpt2",
    "doctor": "tools.doctor",
    "followers": "validator.followers",
    "followers.deals": "validator.followers.following",
    "followers.takeover.rules": "validator.followers.takeover.election",
    "followers.trail": "validator.followers.handover",
    "gradient": "training.gradient",
    "identity": "protocol.identity",
    "launch": "system.launch",
    "ledger": "reporting.ledger",
    "link": "network.link",
    "model.backprop": "compat.small_models",
    "model.families.options": "compat.families.options",
    "model.pretrained.family_config": "compat.families.config",
    "miner.info": "miner.axon",
    "miner.local_state": "compat.algorithms.local_state",
    "miner.saved_states": "compat.algorithms.saved_states",
    "miner.workspaces": "miner.workspace",
    "network.loop": "event_loop",
    "observe": "reporting.observe",
    "optim": "training.optim",
    "optim.outer": "training.optim.diloco",
    "optim.own_weights": "training.optim.diloco",
    "plan": "validator.plan",
    "plan.batch": "validator.plan.schedule",
    "plan.bounds": "compat.planner.transfers",
    "plan.choice": "validator.plan.best_group",
    "plan.joining": "validator.plan.lineup",
    "plan.planner": "validator.plan.gradient_orders",
    "plan.shares": "validator.plan.gradient_orders",
    "plan.streaming": "validator.plan.streaming_orders",
    "plan.transfers": "compat.planner.transfers",
    "pretrained": "model.pretrained",
    "pretrained.family_config": "compat.families.config",
    "protocol.standing": "protocol.following",
    "protocol.statuses": "network.link.http_bodies",
    "ranking": "validator.ranking",
    "ranking.columns": "validator.ranking.rule",
    "ranking.places": "validator.ranking.rank",
    "ranking.verified.accounts": "compat.verified.accounts",
    "ranking.verified.checks": "compat.verified.checks",
    "ranking.verified.rule": "compat.verified.rule",
    "ranking.verified.streaming": "compat.verified.streaming",
    "scores": "model.scores",
    "scores.examples": "model.scores.harness",
    "simulate": "tools.simulate",
    "simulate.batched": "compat.small_models",
    "simulate.crowd": "tools.simulate.honest_miners",
    "simulate.peers": "tools.simulate.miners",
    "simulate.scene": "tools.simulate.attacks.base",
    "simulate.text": "tools.simulate.program",
    "state": "training.state",
    "state.rounding": "training.state.versions",
    "storage": "system.storage",
    "tools.simulate.batched": "compat.small_models",
    "training.algorithms.local_steps": "compat.algorithms.local_steps",
    "training.codec.deadzone": "compat.codecs.deadzone",
    "training.codec.largest": "compat.codecs.largest",
    "training.codec.signs": "compat.codecs.signs",
    "validator.direct.batches": "validator.direct.round",
    "validator.evaluating": "validator.judging",
    "validator.follow": "validator.followers",
    "validator.miners.choosing": "validator.plan.candidates",
    "validator.miners.left_out": "validator.miners.receipts",
    "validator.miners.memory": "validator.step.device_needs",
    "validator.miners.news": "validator.news",
    "validator.miners.pages": "validator.miners.orders",
    "validator.miners.planning": "validator.plan.round_plan",
    "validator.miners.roster": "validator.plan.roster",
    "validator.miners.rotation": "validator.plan.rotation",
    "validator.miners.supply": "validator.plan.supply",
    "validator.plan.arrangement": "validator.plan.lineup",
    "validator.plan.choice": "validator.plan.best_group",
    "validator.plan.choosing": "validator.plan.candidates",
    "validator.plan.planner": "validator.plan.gradient_orders",
    "validator.plan.planning": "validator.plan.round_plan",
    "validator.plan.results": "validator.plan.gain",
    "validator.plan.streaming": "validator.plan.streaming_orders",
    "validator.plan.transfers": "compat.planner.transfers",
    "validator.ranking.verified.accounts": "compat.verified.accounts",
    "validator.ranking.verified.checks": "compat.verified.checks",
    "validator.ranking.verified.periods": "compat.verified.periods",
    "validator.ranking.verified.streaming": "compat.verified.streaming",
    "validator.run.commit": "validator.judging",
    "validator.run.epochs": "validator.run.length",
    "validator.step.assigned": "validator.audit.sequences",
    "validator.step.auditing": "validator.audit.meters",
    "validator.step.budget": "validator.audit.budget",
    "validator.step.held_out": "validator.audit.sequences",
    "validator.step.judging": "validator.judging",
    "validator.step.measuring": "validator.audit.measuring",
    "validator.step.meters": "validator.audit.meters",
    "validator.step.seed": "validator.audit.seed",
    "ways": "training.algorithms",
    "ways.computing_ahead": "compat.algorithms.computing_ahead",
    "ways.local_steps": "compat.algorithms.local_steps",
    # names in these modules
    "audit.logs.compare:coverage": "compat.verified.audit:coverage",
    "data.pages:EPOCHS": "data.manifest:EPOCHS",
    "data.pages:MANIFEST_BYTES": "data.manifest:MANIFEST_BYTES",
    "data.pages:Manifest": "data.manifest:Manifest",
    "data.pages:NEWEST": "data.manifest:ANY_READER",
    "data.pages:SCHEMES": "data.manifest:SCHEMES",
    "data.pages:build_manifest": "data.new_manifest:build_manifest",
    "data.pages:check_manifest": "data.manifest:check_manifest",
    "data.pages:difference": "data.manifest:difference",
    "data.pages:read_manifest": "data.manifest:read_manifest",
    "data.tokenizer:END_OF_TEXT": "model.tokenizer.gpt2:END_TOKEN",
    "data.tokenizer:MOST_TOKENS": "model.tokenizer.gpt2:MOST_WITH_ADDED",
    "data.tokenizer:Tokenizer": "model.tokenizer.gpt2:GPT2Tokenizer",
    "launch.process_group:end_with_parent": "system.launch.child:end_with_parent",
    "plan.choice:machines_of": "validator.plan.candidates:machines_of",
    "plan.schedule:most_windows": "validator.plan.schedule:max_order_windows",
    "plan.shares:most_share": "validator.plan.gradient_orders:max_share",
    "plan.workload:GROWTH": "validator.plan.speed:GROWTH",
    "plan.workload:Lead": "validator.plan.speed:Lead",
    "plan.workload:Speed": "validator.plan.speed:Speed",
    "plan.workload:exceptions": "validator.plan.workload:max_outliers",
    "plan.workload:latest": "validator.plan.workload:late_after",
    "simulate.peers:SimulatedPeers": "tools.simulate.miners:SimulatedMiners",
    "simulate.scene:Liars": "tools.simulate.attacks.base:Attack",
    "simulate.scene:Reply": "tools.simulate.attacks.base:Submission",
    "simulate.scene:Scene": "tools.simulate.attacks.base:RoundView",
    "training.algorithms.one_gradient:ComputingAhead": "compat.algorithms.computing_ahead:ComputingAhead",
    "validator.audit.exact.open_checks:OVERDUE": "compat.cancelled_checks:OVERDUE",
    "validator.audit.logs.compare:coverage": "compat.verified.audit:coverage",
    "validator.miners.choosing:forecast_of": "validator.plan.round_plan:forecast_of",
    "validator.miners.choosing:run_of": "validator.plan.run_size:run_of",
    "validator.miners.supply:within": "data.sampler:within",
    "validator.plan.choice:UNCONFIRMED": "validator.plan.lineup:UNCONFIRMED",
    "validator.plan.choice:machines_of": "validator.plan.candidates:machines_of",
    "validator.plan.choosing:forecast_of": "validator.plan.round_plan:forecast_of",
    "validator.plan.choosing:run_of": "validator.plan.run_size:run_of",
    "ways.base:Way": "training.algorithms.base:Algorithm",
    "ways:WAYS": "training.algorithms:ALGORITHMS",
    "ways:all_ways": "training.algorithms:all_algorithms",
    "ways:way_of": "training.algorithms:algorithm_of",
    "ways:way_of_order": "training.algorithms:algorithm_of_order",
    "ways:way_of_strategy": "training.algorithms:algorithm_of_strategy",
}
"""Former place -> today's, below `fedgpt2`. The longest path that fits a module counts."""

_ROOT = "fedgpt2."
_SOURCE = Path(__file__).parents[2]
_ENTRY = str(Path(__file__).absolute() / "MOVED")  # stands for the table in a `__path__`; no such folder exists
# These are slow to import, so `door` extends them when they are used.
_SLOW = ("fedgpt2.data.formats", "fedgpt2.training.algorithms", "fedgpt2.training.codec")


def todays_path(former: str) -> str | None:
    """Return the path to which a module has moved; None if it has not.

    >>> todays_path("fedgpt2.ledger.receipts")
    'fedgpt2.reporting.ledger.receipts'
    """
    if not former.startswith(_ROOT):
        return None
    parts = former.removeprefix(_ROOT).split(".")
    for length in range(len(parts), 0, -1):
        if moved := MOVED.get(".".join(parts[:length])):
            return _ROOT + ".".join([moved, *parts[length:]])
    return None


def add_former_paths() -> None:
    """Call `add_former_paths_of` for each package that has lost a module, unless it is slow to import."""
    sys.path_importer_cache[_ENTRY] = _FormerPaths()
    parents = {(_ROOT + former).rpartition(".")[0] for former in MOVED}
    for parent in sorted(parents.difference(_SLOW)):
        if not todays_path(parent):
            add_former_paths_of(parent)


def add_former_paths_of(package: str) -> None:
    """Let a package that has lost a module also search the table."""
    importlib.import_module(package).__path__.append(_ENTRY)


def add_former_names_of(module: str) -> None:
    """Let a module that still exists look up the names that it has lost."""
    renamed = _rows_of(module)

    def look_up(name: str) -> object:
        if name not in renamed:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return pkgutil.resolve_name(_ROOT + renamed[name])

    vars(importlib.import_module(module)).update(__getattr__=look_up)


def forward(former: str) -> None:
    """Let the empty module `sys.modules[former]` offer the names of today's, which it loads when one is first used."""
    today = str(todays_path(former))
    renamed = _rows_of(former)

    def names() -> list[str]:
        return [*getattr(importlib.import_module(today), "__all__", ()), *renamed]

    def look_up(name: str) -> object:
        if name == "__all__":
            return names()
        if name.startswith("__"):  # `inspect` and `warnings` ask every module for some of these
            raise AttributeError(f"module {former!r} has no attribute {name!r}")
        if name in renamed:
            return pkgutil.resolve_name(_ROOT + renamed[name])
        if _todays_file(f"{former}.{name}"):
            return importlib.import_module(f"{former}.{name}")
        return pkgutil.resolve_name(f"{today}:{name}")

    vars(sys.modules[former]).update(__doc__=f"The former path of `{today}`.", __getattr__=look_up, __dir__=names)


def stubs() -> dict[Path, str]:
    """Return the text of a stub for each former module, by its path from the folder that holds the package."""
    outermost = [_ROOT + path for path in MOVED if ":" not in path]
    texts = {}
    for former in {each for path in outermost for each in _with_submodules(path)}:
        lines = [f"from {todays_path(former)} import *"]
        for name, place in _rows_of(former).items():
            module, _, todays_name = place.partition(":")
            lines += [f"from {_ROOT}{module} import {todays_name} as _{name}", f"{name} = _{name}"]
        place_in_wheel = Path(*former.split("."))
        file = place_in_wheel / "__init__.pyi" if _is_package(former) else place_in_wheel.with_suffix(".pyi")
        texts[file] = "\n".join(lines) + "\n"
    return texts


class _FormerPaths(PathEntryFinder, Loader):
    """Finds and loads the modules of `MOVED`."""

    def find_spec(self, fullname: str, target: ModuleType | None = None) -> ModuleSpec | None:
        if not _todays_file(fullname):
            return None
        spec = ModuleSpec(fullname, self)
        spec.submodule_search_locations = [_ENTRY] if _is_package(fullname) else None
        return spec

    def exec_module(self, module: ModuleType) -> None:
        forward(module.__name__)


def _todays_file(former: str) -> Path | None:
    """Return the source file to which a module has moved; None if it has not, or if there is no such module."""
    today = todays_path(former)
    if today is None:
        return None
    place = _SOURCE.joinpath(*today.split("."))
    return next((file for file in (place / "__init__.py", place.with_suffix(".py")) if file.is_file()), None)


def _is_package(former: str) -> bool:
    file = _todays_file(former)
    return file is not None and file.stem == "__init__"


def _with_submodules(former: str) -> Iterator[str]:
    yield former
    if (file := _todays_file(former)) and _is_package(former):
        for child in pkgutil.iter_modules([str(file.parent)]):
            yield from _with_submodules(f"{former}.{child.name}")


def _rows_of(former: str) -> dict[str, str]:
    """Return the rows of `MOVED` for the names that a module has lost, by those names."""
    prefix = former.removeprefix(_ROOT) + ":"
    return {path.removeprefix(prefix): place for path, place in MOVED.items() if path.startswith(prefix)}
