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
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from msgspec import structs

from fedgpt2 import event_loop
from fedgpt2.cli.command_settings import DemoSettings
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
from fedgpt2.reporting.observe.console import Live
from fedgpt2.reporting.observe.console_totals import Board
from fedgpt2.reporting.observe.formatting import duration
from fedgpt2.reporting.observe.log_format import observer_for
from fedgpt2.reporting.observe.observer import Observer, RunStart
from fedgpt2.system.free_ports import free_ports
from fedgpt2.system.launch.browser import browse
from fedgpt2.system.launch.local_miners import new_folder, start_miner
from fedgpt2.system.launch.process_group import ProcessGroup
from fedgpt2.system.storage.files import disk_errors
from fedgpt2.types import Hotkey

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
                leader = importlib.import_module("fedgpt2.validator.leader_start")
                page = await until_stopped(
                    stop, off_loop(importlib.import_module, "fedgpt2.reporting.dashboard.show_run")
                )
                gc.freeze()  # exempts torch's objects from garbage collection; see event_loop.run
                opened = browse if settings.open else None
                async with page.watched(settings.dashboard, shown, opened) as console_and_page:
                    watch.shown = console_and_page
                    config = _validator(settings, folder, tuple(ports.values()))
                    await program.lead(config, stop, watch, leadership=leader.Leadership(is_time_up=watch.is_time_up))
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
    """Collects the totals of a run, passes its events on to the observer `shown`, and says when its time is up.

    The validator's notices advise an operator on flags that the demo does not have, so they are only collected for the
    log. Its reports of what it waits for are dropped.
    """

    shown: Observer
    stop: Stop
    seconds: float  # time limit; doubled if `unseen` lists results that the run has not shown by then
    hostile: str | None  # address of the hostile miner
    verbose: bool  # pass on those two kinds of events as well, for a program that reads them
    notices: list[str] = field(default_factory=list)
    board: Board = field(default_factory=Board)
    began: float = field(default_factory=time.monotonic)
    is_over: bool = False
    is_prolonged: bool = False

    def end(self) -> None:
        """Stop the run."""
        self.is_over = True
        self.stop.set()

    def is_time_up(self) -> bool:
        """Whether the run ends with this round. If it takes more time instead, the screens say so."""
        used = time.monotonic() - self.began
        if used > self.seconds:
            self.is_over = used > 2 * self.seconds or not unseen(self.board, self.hostile)
            if not (self.is_over or self.is_prolonged):
                self.is_prolonged = True
                self.shown.announce(f"the demo has more to show, so it takes up to {duration(2 * self.seconds)} in all")
                self.shown.prolonged(2 * self.seconds)
        return self.is_over

    def opened(self, start: RunStart) -> None:
        """Pass on what is known."""
        self.shown.opened(structs.replace(start, is_resumable=False))

    def started(self, start: RunStart) -> None:
        """Record the start of the run."""
        began = time.time() - (time.monotonic() - self.began)
        start = structs.replace(start, seconds=self.seconds, began=began, is_resumable=False)
        self.board.started(start)
        self.shown.started(start)

    def configured(self, settings: Mapping[str, object]) -> None:
        """Pass on the settings."""
        self.shown.configured(settings)

    def miners_connected(self, hotkeys: Collection[Hotkey]) -> None:
        """Pass on the miners."""
        self.shown.miners_connected(hotkeys)

    def round_done(self, record: RoundRecord) -> None:
        """Add the round to the totals."""
        self.board.round_done(record)
        self.shown.round_done(record)

    def evaluated_at_stop(self, number: int, loss: float) -> None:
        """Record the loss of the last weights."""
        self.board.evaluated_at_stop(number, loss)
        self.shown.evaluated_at_stop(number, loss)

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
