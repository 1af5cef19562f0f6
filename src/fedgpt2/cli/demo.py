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

from msgspec import structs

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
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.ledger.stored_end import EndCause, RunEnd
from fedgpt2.reporting.observe.board import Board
from fedgpt2.reporting.observe.console import Live
from fedgpt2.reporting.observe.factory import observer_for
from fedgpt2.reporting.observe.observer import Observer, RunStart
from fedgpt2.system.launch.local_miners import free_ports, new_folder, start_miner
from fedgpt2.system.launch.process_group import ProcessGroup
from fedgpt2.system.storage.files import disk_errors
from fedgpt2.types import Hotkey

__all__ = ["run"]

_HONEST = ("Ada", "Ben", "Cleo", "Dev")
_HOSTILE = "Mallory"
_HORIZON = 40  # rounds over which the learning rate falls; slow machines do 30 rounds in the demo's time
_INTERRUPTED = 130
_START_SECONDS = 300.0  # time limit for the start of six processes on a busy machine


def run(settings: DemoSettings) -> int:
    """Run the demo and print a report; return 0, or 1 if the report lists a fault, or 130 if interrupted."""
    return event_loop.run(lambda stop: _run(settings, stop))


async def _run(settings: DemoSettings, stop: Stop) -> int:
    folder = new_folder(settings.run_dir, "demo")
    names = list(_HONEST)
    if not settings.no_hostile:
        names.insert(random.Random(settings.seed).randrange(len(names) + 1), _HOSTILE)  # noqa: S311  (not a secret)
    ports = dict(zip(names, free_ports(len(names)), strict=True))
    hostile = None if settings.no_hostile else f"127.0.0.1:{ports[_HOSTILE]}"
    with ProcessGroup(folder / "logs") as miners:
        for number, (name, port) in enumerate(ports.items(), 1):
            module = "fedgpt2.cli.hostile" if name == _HOSTILE else None
            start_miner(miners, folder, number, port, "--name", name, "--run.threads", "1", module=module)
        with observer_for(sys.stdout, settings.log.format) as shown:
            watch = _Watch(shown, stop, settings.seconds, hostile, verbose=settings.log.format == "json")
            supervisor = asyncio.create_task(_supervise(miners, watch))
            for line in _introduction(settings):
                shown.announce(line)
            shown.waiting("starting the validator and the miners")
            with suppress(Stopped):
                # imports torch, which takes seconds, while the miners start
                program = await until_stopped(stop, off_loop(importlib.import_module, "fedgpt2.validator.program"))
                page = await until_stopped(
                    stop, off_loop(importlib.import_module, "fedgpt2.reporting.dashboard.program")
                )
                gc.freeze()  # exempts torch's objects from garbage collection; see event_loop.run
                opened = browse if settings.open else None
                async with page.watched(settings.dashboard, shown, opened) as console_and_page:
                    watch.shown = console_and_page
                    await program.lead(_validator(settings, folder, tuple(ports.values())), stop, watch)
            supervisor.cancel()
        ended = miners.ended()
        await off_loop(miners.stop)
    log = folder / "logs" / "validator.log"
    with disk_errors(log):
        log.write_text("".join(f"{line}\n" for line in watch.notices), encoding="utf-8")
    if stop.is_set() and not watch.is_over:
        print(f"interrupted; committed rounds are in {folder}", file=sys.stderr)
        return _INTERRUPTED
    return report(folder, watch.board, watch.hostile, ended, sys.stdout, table=not isinstance(shown, Live))


def _introduction(settings: DemoSettings) -> list[str]:
    """Return the lines that say who takes part, and what to watch for."""
    lines = [
        "A validator trains a small GPT-2 from scratch on State of the Union addresses.",
        f"The miners {', '.join(_HONEST[:-1])} and {_HONEST[-1]} compute gradients for it.",
    ]
    if not settings.no_hostile:
        lines.append(f"{_HOSTILE} is a hostile miner who attacks every round. The loss should still fall.")
    return lines


async def _supervise(miners: ProcessGroup, watch: "_Watch") -> None:
    """End the run when a miner has ended, or at the latest after the time allowed for start and training."""
    for _ in range(int(_START_SECONDS + 2 * watch.seconds)):
        if miners.ended():
            break
        await asyncio.sleep(1.0)
    watch.end()


@dataclass
class _Watch(Observer):
    """Collects the totals of a run, passes its events on to the observer `shown`, and ends the run when time is up.

    The validator's notices advise an operator on flags that the demo does not have, so they are only collected for the
    log. Its reports of what it waits for are dropped.
    """

    shown: Observer
    stop: Stop
    seconds: float  # time limit; doubled while `unseen` lists results that the run has not shown yet
    hostile: str | None  # address of the hostile miner
    verbose: bool  # pass on those two kinds of events as well, for a program that reads them
    notices: list[str] = field(default_factory=list)
    board: Board = field(default_factory=Board)
    began: float = field(default_factory=time.monotonic)
    is_over: bool = False

    def end(self) -> None:
        """Stop the run."""
        self.is_over = True
        self.stop.set()

    def started(self, start: RunStart) -> None:
        """Record the start of the run."""
        start = structs.replace(start, seconds=max(1.0, self.began + self.seconds - time.monotonic()))
        self.board.started(start)
        self.shown.started(start)

    def opened(self, run_dir: str) -> None:
        """Pass on the directory."""
        self.shown.opened(run_dir)

    def finished(self, end: RunEnd) -> None:
        """Pass on the end. The demo's time is its length."""
        self.shown.finished(structs.replace(end, cause=EndCause.LENGTH) if self.is_over else end)

    def round_done(self, record: RoundRecord) -> None:
        """Add the round to the totals; end the run if its time is up."""
        self.board.round_done(record)
        self.shown.round_done(record)
        if time.monotonic() > self.began + self.seconds * (2 if unseen(self.board, self.hostile) else 1):
            self.end()

    def waiting(self, message: str) -> None:
        """Drop the message, unless `verbose`."""
        if self.verbose:
            self.shown.waiting(message)

    def notice(self, line: str) -> None:
        """Keep the notice for the log."""
        self.notices.append(line)
        if self.verbose:
            self.shown.notice(line)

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
