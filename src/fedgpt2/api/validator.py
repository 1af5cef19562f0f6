"""Run a validator from Python: migrate its stored run, serve its live page, and lead or follow."""

import os
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from fedgpt2.api.automatic_export import keep_best_export, with_exported_init
from fedgpt2.api.background_loop import observing, run
from fedgpt2.api.export import papers_of
from fedgpt2.api.runs import StoredRun, holds_run, open_run
from fedgpt2.api.settings import from_python
from fedgpt2.config import ValidatorConfig, path_of
from fedgpt2.config.site_restrictions import with_sites
from fedgpt2.errors import NothingLearntError
from fedgpt2.event_loop import Stop, Stopped, off_loop, until_stopped
from fedgpt2.reporting.dashboard.show_run import watched
from fedgpt2.reporting.observe.formatting import loss
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.reporting.observe.waiting import announced
from fedgpt2.run.settings import kept_notice
from fedgpt2.validator import role_choice
from fedgpt2.validator.leader_start import Leadership
from fedgpt2.validator.mode import OwnMachine
from fedgpt2.validator.notices.nothing_learnt import fallen_training_loss, why_nothing_learnt
from fedgpt2.validator.sites.settings_check import check_kind
from fedgpt2.validator.upgrade import check_run, migrate_run, needs_upgrade


def run_validator(
    config: ValidatorConfig | str | os.PathLike[str] | None = None,
    *,
    observer: Observer | None = None,
    handle_signals: bool = False,
    **settings: Any,  # noqa: ANN401  (each has the type of its setting)
) -> StoredRun:
    """Train with the miners at `axons`, as `fedgpt2 validator` does; a run that exists in `run.dir` is resumed."""
    chosen = from_python(ValidatorConfig(), config, settings)
    with observing(observer, sys.stdout, chosen.log.format, chosen.run.scalars) as shown:
        run(lambda stop: serve_validator(chosen, stop, shown), handle_signals=handle_signals)
    return trained_run(chosen)


async def serve_validator(
    config: ValidatorConfig,
    stop: Stop,
    shown: Observer,
    machine: OwnMachine | None = None,
    export: Callable[[], None] | None = None,
) -> None:
    """Train until the run is over or `stop` is set, and serve its live page meanwhile.

    `machine`: the devices on which it takes direct rounds while no other miner is there, or which are one of its sites.
    `export`: is called in a thread when the run ends, before the miners get the model.
    Raises NothingLearntError if the run is over, and neither its validation loss nor its training loss has fallen.
    """
    folder = path_of("--run.dir", config.run.dir)
    config = with_sites(config)
    await off_loop(check_kind, config)
    config = await off_loop(with_exported_init, config, shown.notice)
    if await off_loop(needs_upgrade, config):
        try:
            async with announced("checking the stored run", shown.waiting) as progress:
                await until_stopped(stop, off_loop(check_run, config, progress))
        except Stopped:
            shown.notice("stopped before the first round")
            return
        await off_loop(migrate_run, config, shown.announce)
    if line := await off_loop(kept_notice, config):
        shown.notice(line)
    if not config.run.patience and (kept := await off_loop(keep_best_export, folder)):
        shown.notice(f"the best weights so far stay in {kept}, because rounds with --run.patience 0 keep only the last")
    async with watched(config.dashboard, shown, has_sites=bool(config.data.sites)) as observer:
        leadership = Leadership(
            machine=machine, export=export, keep_best=keep_best_export, papers=partial(papers_of, folder)
        )
        await role_choice.run_validator(config, stop, observer, leadership=leadership)
    if not (stop.is_set() or config.follow):
        await off_loop(_check_learnt, folder, shown)


def _check_learnt(folder: Path, shown: Observer) -> None:
    if not holds_run(folder):
        return
    stored = open_run(folder)
    why = why_nothing_learnt(stored.records())
    if why is None:
        return
    fall = fallen_training_loss(stored.records())
    if fall is None:
        raise NothingLearntError(why)
    first, last = map(loss, fall)
    shown.notice(
        f"the training loss fell from {first} to {last}, but the validation loss never fell below its first value; "
        "a small validation set may not show what was learnt, so try the model"
    )


def trained_run(config: ValidatorConfig) -> StoredRun:
    """Open the run of a validator that has ended. Raises Stopped if a signal came before the run was created."""
    folder = path_of("--run.dir", config.run.dir)
    if not holds_run(folder):
        raise Stopped
    return open_run(folder)
