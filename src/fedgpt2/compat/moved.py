"""Let released programs import modules and names by their former paths.

`MOVED` is the table. So that Python needs no import hook, each of its outermost paths has a file in `former_paths`,
which calls `forward`. Type checkers run no code, so the paths that a manual has named also have a stub (`.pyi`) at
their former place.
"""

import importlib
import importlib.util
import pkgutil
import sys
from collections.abc import Mapping
from importlib.machinery import ModuleSpec
from pathlib import Path

__all__ = ["MOVED", "add_former_names_of", "add_former_paths", "add_former_paths_of", "forward", "todays_path"]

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
    "model.families.options": "compat.families.options",
    "model.pretrained.family_config": "compat.families.config",
    "miner.info": "miner.axon",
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
    "scores": "model.scores",
    "scores.examples": "model.scores.harness",
    "simulate": "tools.simulate",
    "simulate.crowd": "tools.simulate.honest_miners",
    "simulate.peers": "tools.simulate.miners",
    "simulate.scene": "tools.simulate.attacks.base",
    "simulate.text": "tools.simulate.program",
    "state": "training.state",
    "state.rounding": "training.state.versions",
    "storage": "system.storage",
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
_COMPAT = Path(__file__).parent
_SLOW = ("fedgpt2.training.algorithms", "fedgpt2.training.codec")  # to import; `door` extends them when they are used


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
    parents = {(_ROOT + former).rpartition(".")[0] for former in MOVED}
    for parent in sorted(parents.difference(_SLOW)):
        if not todays_path(parent):
            add_former_paths_of(parent)


def add_former_paths_of(package: str) -> None:
    """Let a package that has lost a module also search its folder in `former_paths`."""
    folder = _COMPAT.joinpath("former_paths", *package.split(".")[1:])
    importlib.import_module(package).__path__.append(str(folder))


def add_former_names_of(module: str) -> None:
    """Let a module that still exists look up the names that it has lost."""
    renamed = _rows_of(module, ":")

    def look_up(name: str) -> object:
        if name not in renamed:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return pkgutil.resolve_name(_ROOT + renamed[name])

    vars(importlib.import_module(module)).update(__getattr__=look_up)


def forward(former: str) -> None:
    """Put a former module, and all that were in it, into `sys.modules`. Each loads today's when it is first used."""
    today = str(todays_path(former))
    folder = _COMPAT.parent.joinpath(*today.split(".")[1:])
    module = importlib.util.module_from_spec(ModuleSpec(former, None, is_package=folder.is_dir()))
    renamed = _rows_of(former, ":")

    def names() -> list[str]:
        return [*getattr(importlib.import_module(today), "__all__", ()), *renamed]

    def look_up(name: str) -> object:
        if name == "__all__":
            return names()
        if name.startswith("__"):  # `inspect` and `warnings` ask every module for some of these
            raise AttributeError(f"module {former!r} has no attribute {name!r}")
        return pkgutil.resolve_name(_ROOT + renamed[name] if name in renamed else f"{today}:{name}")

    vars(module).update(__doc__=f"The former path of `{today}`.", __getattr__=look_up, __dir__=names)
    sys.modules[former] = module
    children = [each.name for each in pkgutil.iter_modules([str(folder)])]
    for child in (*children, *_rows_of(former, ".")):
        forward(f"{former}.{child}")
        setattr(module, child, sys.modules[f"{former}.{child}"])


def _rows_of(former: str, separator: str) -> dict[str, str]:
    """Return the rows of `MOVED` for the names (":") or the submodules (".") of a former module, by their last word."""
    prefix = former.removeprefix(_ROOT) + separator
    below = {path.removeprefix(prefix): place for path, place in MOVED.items() if path.startswith(prefix)}
    return {name: place for name, place in below.items() if name.isidentifier()}
