"""Run a simulation from Python."""

import os
import sys
from collections.abc import Callable, Mapping
from typing import Any

from fedgpt2.api.automatic_export import keep_best_export, with_exported_init
from fedgpt2.api.background_loop import observing, run
from fedgpt2.api.settings import from_python, warn
from fedgpt2.config import SimulationConfig
from fedgpt2.errors import UsageError
from fedgpt2.event_loop import Stop
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.tools.simulate import program
from fedgpt2.tools.simulate.attacks.base import Attack
from fedgpt2.tools.simulate.honest_miners import Behaviour
from fedgpt2.tools.simulate.result import Result

MOST_MINERS = 24  # more are not shown with a row each


def run_simulation(
    config: SimulationConfig | str | os.PathLike[str] | None = None,
    *,
    behaviours: Mapping[int, Behaviour] | None = None,
    attack: str | Callable[[], Attack] | None = None,
    observer: Observer | None = None,
    handle_signals: bool = False,
    **settings: Any,  # noqa: ANN401  (each has the type of its setting)
) -> Result:
    """Train with simulated miners in this process, as `fedgpt2 simulate` does.

    `behaviours`: miner index -> function that replaces what this honest miner computes. `attack`: the name of an
    attack, or a function that builds one.
    """
    name, build = ({"attack": attack}, None) if isinstance(attack, str) else ({}, attack)
    chosen = from_python(SimulationConfig(), config, settings | name)
    if chosen.run.scalars and not chosen.run.dir:
        raise UsageError(f"--run.scalars {chosen.run.scalars}: name a folder with --run.dir")
    chosen = with_exported_init(chosen, warn)
    format_ = "lines" if chosen.miners > MOST_MINERS and chosen.log.format == "auto" else chosen.log.format

    async def simulate(stop: Stop) -> Result:
        with observing(observer, sys.stderr, format_, chosen.run.scalars) as shown:
            result = await program.run_simulation(
                chosen, stop, shown, behaviours=behaviours or {}, attack=build, keep_best=keep_best_export
            )
            if not result.finished:
                planned = f" of {result.config.rounds}" if result.config.rounds else ""
                shown.notice(f"stopped after {len(result.rounds)}{planned} rounds")
        return result

    return run(simulate, handle_signals=handle_signals)
