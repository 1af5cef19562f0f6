"""`fedgpt2 demo`: train on this machine, with a validator, four honest miners and a hostile one.

The validator runs in this process, each miner in its own. The demo needs no blockchain, wallet, GPU or network. All its
files are in the run directory: those of the validator, wallets/, miners/ (the receipts of the miners) and logs/.
"""

import asyncio
import gc
import importlib
import random
import sys
import time
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from fedgpt2 import event_loop
from fedgpt2.cli.browser import browse
from fedgpt2.cli.commands import DemoSettings
from fedgpt2.cli.demo_report import report, unseen
from fedgpt2.config import (
    Axons,
    Data,
    Model,
    Optimizer,
    Round,
    Run,
    ValidatorConfig,
    Wallet,
)
from fedgpt2.event_loop import Stop, Stopped, off_loop, until_stopped
from fedgpt2.launch.local_miners import free_ports, new_folder, start_miner
from fedgpt2.launch.process_group import ProcessGroup
from fedgpt2.observe.board import Board
from fedgpt2.observe.factory import observer_for
from fedgpt2.observe.observer import Observer, RunStart
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.types import Hotkey

__all__ = ["run"]

_HONEST = 4
_HORIZON = 40  # rounds over which the learning rate falls; slow machines do 30 rounds in the demo's time
_INTERRUPTED = 130
_START_SECONDS = 300.0  # time limit for the start of six processes on a busy machine


def run(settings: DemoSettings) -> int:
    """Run the demo and print a report; return 0, or 1 if the report lists a fault, or 130 if interrupted."""
    return event_loop.run(lambda stop: _run(settings, stop))


async def _run(settings: DemoSettings, stop: Stop) -> int:
    folder = new_folder(settings.run_dir, "demo")
    ports = free_ports(_HONEST + (not settings.no_hostile))
    position = random.Random(settings.seed).randrange(len(ports))  # noqa: S311  (not a secret)
    hostile = None if settings.no_hostile else ports[position]
    with ProcessGroup(folder / "logs") as miners:
        for number, port in enumerate(ports, 1):
            module = "fedgpt2.cli.hostile" if port == hostile else None
            start_miner(miners, folder, number, port, "--run.threads", "1", module=module)
        with observer_for(sys.stdout, settings.log.format) as shown:
            watch = _Watch(shown, stop, settings.seconds, f"127.0.0.1:{hostile}" if hostile else None)
            supervisor = asyncio.create_task(_supervise(miners, watch))
            watch.waiting("starting")
            with suppress(Stopped):
                # imports torch, which takes seconds, while the miners start
                program = await until_stopped(stop, off_loop(importlib.import_module, "fedgpt2.validator.program"))
                page = await until_stopped(stop, off_loop(importlib.import_module, "fedgpt2.dashboard.program"))
                gc.freeze()  # exempts torch's objects from garbage collection; see event_loop.run
                opened = browse if settings.open else None
                async with page.watched(settings.dashboard, watch, opened) as observer:
                    await program.lead(_validator(settings, folder, ports), stop, observer)
            supervisor.cancel()
        ended = miners.ended()
        await off_loop(miners.stop)
    if stop.is_set() and not watch.is_over:
        print(f"interrupted; committed rounds are in {folder}", file=sys.stderr)
        return _INTERRUPTED
    return report(folder, watch.board, watch.hostile, ended, sys.stdout)


async def _supervise(miners: ProcessGroup, watch: "_Watch") -> None:
    """End the run when a miner has ended, or at the latest after the time allowed for start and training."""
    for _ in range(int(_START_SECONDS + 2 * watch.seconds)):
        if miners.ended():
            break
        await asyncio.sleep(1.0)
    watch.end()


@dataclass
class _Watch(Observer):
    """Collects the totals of a run, passes its events on to the observer `shown`, and ends the run when time is up."""

    shown: Observer
    stop: Stop
    seconds: float  # time limit; doubled while `unseen` lists results that the run has not shown yet
    hostile: str | None  # address of the hostile miner
    board: Board = field(default_factory=Board)
    began: float = field(default_factory=time.monotonic)
    is_over: bool = False

    def end(self) -> None:
        """Stop the run."""
        self.is_over = True
        self.waiting("the demo ends: the validator writes its last checkpoint")
        self.stop.set()

    def started(self, start: RunStart) -> None:
        """Record the start of the run."""
        self.board.started(start)
        self.shown.started(start)

    def round_done(self, record: RoundRecord) -> None:
        """Add the round to the totals; end the run if its time is up."""
        self.board.round_done(record)
        self.shown.round_done(record)
        if time.monotonic() > self.began + self.seconds * (2 if unseen(self.board, self.hostile) else 1):
            self.end()

    def announce(self, line: str) -> None:
        """Pass on the line, so that it stays on the screen."""
        self.shown.announce(line)

    def named(self, hotkey: Hotkey, name: str) -> None:
        """Record a miner's name."""
        self.board.named(hotkey, name)
        self.shown.named(hotkey, name)

    def event(self, name: str, value: object) -> None:
        """Pass on to `shown` each event that has no method of its own in this class."""
        getattr(self.shown, name)(value)


def _validator(settings: DemoSettings, folder: Path, ports: tuple[int, ...]) -> ValidatorConfig:
    """Return settings for fast learning on two cores: a learning rate that falls within the demo's time."""
    horizon = settings.rounds or _HORIZON
    return ValidatorConfig(
        wallet=Wallet("validator", path=str(folder / "wallets")),
        axons=Axons(tuple(map(str, ports)), wait_seconds=_START_SECONDS),
        model=Model("nano"),
        data=Data(source="sample"),
        round=Round(deadline=30.0, min_miners=len(ports)),
        optimizer=Optimizer(horizon=horizon),
        run=Run(dir=str(folder), seed=settings.seed, eval_every=10, eval_windows=32),
        device="cpu",
        rounds=settings.rounds,
    )
