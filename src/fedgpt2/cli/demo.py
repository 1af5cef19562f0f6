"""`fedgpt2 demo`: train on this machine, with a validator, four honest miners and a hostile one.

The validator runs in this process, each miner in its own. The demo needs no blockchain, wallet, GPU or network. All its
files are in the run directory: those of the validator, wallets/, miners/ (the receipts of the miners) and logs/.
"""

import asyncio
import gc
import importlib
import random
import re
import sys
import textwrap
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TextIO

from msgspec import structs
from rich.console import Console

from fedgpt2 import event_loop
from fedgpt2.cli.commands import DemoSettings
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
from fedgpt2.errors import Reason, RunDirectoryError
from fedgpt2.event_loop import Stop, Stopped, off_loop, until_stopped
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.observe.console import Live, miners_table, rank_key
from fedgpt2.reporting.observe.console_totals import Board, MinerStats
from fedgpt2.reporting.observe.failure_reasons import meaning_of
from fedgpt2.reporting.observe.formatting import duration, many
from fedgpt2.reporting.observe.lines import baselines_line
from fedgpt2.reporting.observe.log_format import observer_for
from fedgpt2.reporting.observe.observer import Observer, RunStart
from fedgpt2.system.free_ports import free_ports
from fedgpt2.system.launch.browser import browse
from fedgpt2.system.launch.local_miners import ADMISSIBLE, CYCLE, new_folder, start_miner
from fedgpt2.system.launch.process_group import ProcessGroup
from fedgpt2.system.storage.files import disk_errors
from fedgpt2.terminal import shell_command, shell_word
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


# --- Report of a demo: losses, samples, table of miners, faults, what the run was too short to show, next commands.

_BELOW_UNIGRAM = 0.3  # nats per token by which the last held-out loss must be lower than a unigram model's
EXPECTED_REFUSALS = (Reason.WRONG_SHAPE, Reason.NON_FINITE, Reason.WRONG_PARENT, Reason.NORM_BOUND)


def report(
    folder: Path, board: Board, hostile: str | None, ended: Sequence[str], out: TextIO, *, table: bool = True
) -> int:
    """Print the report; return 1 if it lists a fault, else 0. `ended`: messages about miners that ended too early.

    `table`: whether to list the miners, which a live display has done already.
    """
    console = Console(file=out, width=None if out.isatty() else 160, soft_wrap=True, highlight=False)

    def say(lines: Iterable[str]) -> None:
        for line in lines:
            console.print(_wrapped(line, console.width) if out.isatty() else line, markup=False)

    say(["", _losses(board), *_baselines(board), "", *_learned(folder), ""])
    if table:
        console.print(miners_table(board, console.width), "")
    found = [*ended, *faults(board, hostile)]
    lines = [*_hostile(board, hostile), *(f"fault: {line}" for line in found)]
    if missing := unseen(board, hostile):
        lines.append(f"too few rounds ({len(board.train)}) to show {', '.join(missing)}")
    lines.append(f"run directory: {folder} (rounds.jsonl, ledger.sqlite, checkpoints/, logs/)")
    say([*lines, ""])
    console.print("\n".join(_next_commands(folder)), markup=False)  # unbroken, so that they can be copied
    return 1 if found else 0


def _wrapped(line: str, width: int) -> str:
    """Break a line between words. Further lines begin below its text, after the indent and a label such as `before`."""
    margin = re.match(r" *(\w+  +)?", line)
    indent = " " * (margin.end() if margin else 0)
    return textwrap.fill(line, width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)


def unseen(board: Board, hostile: str | None) -> list[str]:
    """List the expected results still missing: a loss well below a unigram model's, and each of `EXPECTED_REFUSALS`."""
    goal = (board.start.unigram_loss or 0.0) - _BELOW_UNIGRAM
    low = bool(board.held_out) and board.held_out[-1][1] < goal
    seen = board.miners[hostile].reasons if hostile in board.miners else {}
    refusals = [f"a refusal for {why}" for why in EXPECTED_REFUSALS if hostile and why.value not in seen]
    return refusals if low else [f"a validation loss below {goal:.2f}", *refusals]


def faults(board: Board, hostile: str | None) -> list[str]:
    """List faults: a held-out loss that rose, or a hostile miner with more weight or a better rank than honest ones."""
    first, last = board.initial_loss or 0.0, board.held_out[-1][1] if board.held_out else 0.0
    rise = [f"the validation loss rose from {first:.3f} to {last:.3f}"] if last > first > 0.0 else []
    return [*rise, *(_gains(board, board.miners[hostile]) if hostile in board.miners else ())]


def _gains(board: Board, hostile: MinerStats) -> Iterator[str]:
    honest = [miner for miner in board.miners.values() if miner is not hostile]
    if (weight := _mean_weight([hostile])) > (usual := _mean_weight(honest)):
        yield f"the hostile miner weighed {weight:.3f} in rounds that admitted it, an honest one {usual:.3f}"
    if any(rank_key(hostile) < rank_key(miner) for miner in honest if set(miner.statuses) == {"admitted"}):
        yield f"the hostile miner ranks {rank_key(hostile)}, above an honest one that answered in every round"


def _mean_weight(miners: Iterable[MinerStats]) -> float:
    """Return the mean weight of these miners' admitted contributions; 0 if none was admitted."""
    known = list(miners)
    return sum(stats.weight for stats in known) / max(1, sum(stats.statuses["admitted"] for stats in known))


def _losses(board: Board) -> str:
    rounds = board.last.round if board.last else 0
    length = f"after {rounds} rounds and {board.tokens:,} tokens"
    if board.train and not board.held_out:  # on a slow machine, the time can be up before the first evaluation
        return f"training loss {board.train[0][1]:.2f} -> {board.train[-1][1]:.2f} {length}"
    last = board.held_out[-1][1] if board.held_out else None
    ends = " -> ".join("-" if loss is None else f"{loss:.2f}" for loss in (board.initial_loss, last))
    return f"validation loss {ends} {length}"


def _baselines(board: Board) -> list[str]:
    start = board.start
    if start.unigram_loss is None or start.bigram_loss is None:
        return []
    return [baselines_line(start.unigram_loss, start.bigram_loss)]


def _learned(folder: Path) -> list[str]:
    from fedgpt2.cli.demo_samples import learned  # imports torch, which must not delay the start of the miners

    try:
        return learned(str(folder))
    except RunDirectoryError as error:
        return [f"no samples: {error}"]


def _hostile(board: Board, axon: str | None) -> list[str]:
    stats = board.miners.get(axon or "")
    if stats is None:
        return []
    name = board.names.shown.get(stats.hotkey, stats.axon)
    rounds = sum(stats.statuses.values())
    lines = [f"{name}, the hostile miner, was refused in {stats.statuses['refused']} of {rounds} rounds:"]
    lines += [f"    {times}x {meaning_of(reason)} ({reason})" for reason, times in stats.reasons.items()]
    if admitted := stats.statuses["admitted"]:
        weight = _mean_weight([stats])
        usual = _mean_weight(each for each in board.miners.values() if each is not stats)
        attacks = ", ".join(attack for attack in CYCLE if attack in ADMISSIBLE)
        lines.append(f"In {many(admitted, 'round')}, the attack was a well-formed but harmful gradient ({attacks}).")
        lines.append(f"Its mean weight in the aggregate was {weight:.3f}, against {usual:.3f} for an honest gradient.")
    if stats.last and stats.last.pay is not None:
        lines.append(f"{name} earns {stats.last.pay:.0%} of the pay.")
    return [*lines, ""]


def _next_commands(folder: Path) -> list[str]:
    program = shell_word(sys.argv[0]) if Path(sys.argv[0]).name == "fedgpt2" else "python -m fedgpt2"
    run = {"--run.dir": folder}
    commands = (
        shell_command(f'{program} sample --prompt "The state of the"', run),
        shell_command(f"{program} ranking", run),
        shell_command(f"{program} export", {"--out": folder / "gpt2"}, run),
    )
    return ["next:", *(f"    {command}" for command in commands)]
