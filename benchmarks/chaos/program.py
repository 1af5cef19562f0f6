"""Start a federation, cause faults in it, and check what it has kept."""

import asyncio
import math
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from statistics import fmean

from benchmarks.chaos.etcd import has_etcd
from benchmarks.chaos.faults import DEATH, LINK, MACHINE, OUTAGES, PlannedFault, death, schedule, with_deaths
from benchmarks.chaos.federation import VALIDATOR, Federation, Leadership, create_federation, watch_leadership
from benchmarks.chaos.observed import Fault, Observed, Period
from benchmarks.chaos.report import make_report
from benchmarks.chaos.settings import ChaosSettings
from fedgpt2 import event_loop
from fedgpt2.config import Aggregation, path_of
from fedgpt2.errors import SetupError, UsageError
from fedgpt2.event_loop import Stop
from fedgpt2.reporting.observe.formatting import many
from fedgpt2.reporting.observe.json_lines import JsonLines
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.ledger.receipt_file import read_receipts
from fedgpt2.setting_fields import Auto
from fedgpt2.system.launch.process_group import ProcessGroup
from fedgpt2.validator.aggregation.registry import quorum

_INTERRUPTED = 130
_START_SECONDS = 600.0  # time limit for the start of all programs on a busy machine
_RECOVERY_ROUNDS = 2  # after faults, when all programs run again; they count as rounds with faults
_FIRST_ROUNDS = 8  # not counted, because programs are slow at first, and planned orders grow
_LAST_ROUNDS = 5  # without faults and with all miners
_END_SECONDS = 60.0  # time limit for the validator to end or start, without the rounds
_TICK = 0.1  # seconds between two looks at the programs
_LATE = 2.0  # seconds after the deadline; a round must have ended by then


def run(settings: ChaosSettings) -> int:
    """Print each fault and a report; return 0, or 1 if a promise in the report was broken, or 130 if interrupted."""
    if sys.platform != "linux":
        raise SetupError("it needs Linux, which can limit the files of a running program")
    if isinstance(settings.followers, Auto) and not (has_etcd() and find_spec("etcd3gw")):
        print("there is no follower: it needs the program etcd, and `pip install etcd3gw`", file=sys.stderr)
        settings = replace(settings, followers=0)
    return event_loop.run(partial(_run, settings))


async def _run(settings: ChaosSettings, stop: Stop) -> int:
    folder = _new_folder(settings.run_dir)
    with ProcessGroup(folder / "logs") as processes:
        federation = create_federation(settings, folder, processes)
        async with watch_leadership(federation, settings.lease) as leadership:
            chaos = _Chaos(settings, folder, federation, leadership, stop)
            if not await chaos.start():
                return _INTERRUPTED
            observed = await chaos.observe()
    if leadership.leader.run_dir != folder:  # so that other commands find the run
        for path in [*leadership.leader.run_dir.iterdir()]:
            path.rename(folder / path.name)
    if stop.is_set() and not observed.faults:
        return _INTERRUPTED
    with closing(Ledger(folder / "ledger.sqlite", reading=True)) as ledger:
        records, run_id = [*ledger.records()], ledger.meta("run_id") or ""
    files = folder.glob("miners/*/receipts*.jsonl")
    receipts = [receipt for file in files for receipt in read_receipts(str(file), run_id)]
    miners = {miner.hotkey: miner.member.name for miner in federation.miners}
    report = make_report(observed, records, receipts, miners)
    chaos.say("report", report)
    return 0 if report.holds else 1


def _new_folder(run_dir: str) -> Path:
    """Create the run directory, by default runs/chaos-DATE-TIME. Raises UsageError if it is not empty."""
    folder = path_of("--run.dir", run_dir or time.strftime("runs/chaos-%Y%m%d-%H%M%S"))
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise UsageError(f"--run.dir {folder}: not empty; name a new folder")
    folder.mkdir(parents=True, exist_ok=True)
    return folder


class _Chaos:
    """Looks after the programs of a federation, measures its rounds, and causes faults."""

    def __init__(
        self, settings: ChaosSettings, folder: Path, federation: Federation, leadership: Leadership, stop: Stop
    ) -> None:
        self._settings = settings
        self._folder = folder
        self._federation = federation
        self._leadership = leadership
        self._stop = stop
        self._rounds = 0  # committed so far
        self._commit = 0.0  # when the last of them was committed
        self._term = 0
        self._waited = 0.0  # seconds for which a validator has led since the last commit, or since it began to lead
        self._down: set[str] = set()  # the programs that have one of the `OUTAGES`
        self._led = 0.0  # this and the next two: see `Period`; since the last commit
        self._alive = 0.0
        self._interrupted = False
        self._periods: list[Period] = []  # from each commit that was seen to the next
        self._faults: list[Fault] = []
        self._late: list[str] = []
        self._crashes: list[str] = []

    def say(self, name: str, value: object) -> None:
        """Print an event: as JSON with its name, or else as text."""
        if self._settings.json:
            JsonLines(partial(print, flush=True)).event(name, value)
        else:
            print(value, flush=True)

    async def start(self) -> bool:
        """Start the miners, then the validators, and wait for the first rounds; returns False if interrupted.

        Raises SetupError if a program ends, or if this takes too long.
        """
        miners, validators = [miner.member for miner in self._federation.miners], self._federation.validators
        programs = f"{many(len(miners), 'miner')} and {many(len(validators), 'validator')}"
        self.say("notice", f"starting {programs}; they write to {self._folder}/logs")
        for miner in miners:
            miner.start()
        await self._wait_for(lambda: all(miner.ready() for miner in miners))
        for validator in validators:
            validator.start()
        await self._wait_for(lambda: self._rounds >= _FIRST_ROUNDS and self._leadership.in_step())
        self._late.clear()
        return not self._stop.is_set()

    async def _wait_for(self, started: Callable[[], bool]) -> None:
        await self._follow(_START_SECONDS, lambda: started() or bool(self._crashes) or self._stop.is_set())
        if not started() and not self._stop.is_set():
            late = f"the programs did not start within {_START_SECONDS:g} s; see {self._folder}/logs"
            raise SetupError(next(iter(self._crashes), late))

    async def observe(self) -> Observed:
        """Cause the faults, until the end or Ctrl-C; then run some last rounds without."""
        settings = self._settings
        miners = [miner.member.name for miner in self._federation.miners]
        seconds = 60.0 * settings.minutes
        planned = schedule(settings.seed, [VALIDATOR, *miners], seconds, settings.interval)
        if settings.followers:
            planned = with_deaths(planned, settings.seed, settings.interval)
        first_term = self._term
        self._periods.clear()
        await self._disturb(planned, seconds)
        self._check_time(self._rounds + 1)
        disturbed = [*self._periods]
        restarts = [spent for member in self._federation.members for spent in member.start_seconds[1:]]
        takeovers = self._term - first_term if settings.followers else None
        last = await self._finish()
        return Observed(
            disturbed=disturbed,
            last=last,
            faults=self._faults,
            late=self._late,
            crashes=self._crashes,
            restarts=restarts,
            takeovers=takeovers,
            streams=settings.streams,
            planned_seconds=seconds,
            quorum=quorum(Aggregation().rule, len(miners), settings.quorum),
        )

    async def _disturb(self, planned: Sequence[PlannedFault], seconds: float) -> None:
        """Cause the `planned` faults of a run of `seconds`, and wait until all programs work again."""
        began = time.monotonic()
        stopped = self._stop.is_set
        async with asyncio.TaskGroup() as faults:
            causing = [faults.create_task(self._cause(each, began)) for each in planned]
            await self._follow(seconds, stopped)
            await self._follow(math.inf, lambda: all(task.done() for task in causing))
        await self._follow(_END_SECONDS, lambda: stopped() or all(each.ready() for each in self._federation.members))
        recovered = self._rounds + _RECOVERY_ROUNDS
        await self._follow(_END_SECONDS, lambda: stopped() or self._rounds >= recovered)
        if self._rounds < recovered and not stopped():  # the run stands still, so no commit will count this time
            self._end_period(self._rounds)

    async def _cause(self, planned: PlannedFault, began: float) -> None:
        """Cause a fault at its time, unless interrupted before."""
        await self._pause(began + planned.second - time.monotonic())
        end = time.monotonic() + _END_SECONDS
        while planned.fault == DEATH and not self._leadership.in_step() and not self._stop.is_set():
            if time.monotonic() > end:
                self._late.append(f"no follower was in step {_END_SECONDS:g} s after second {planned.second:.0f}")
                return
            await self._pause(_TICK)
        if self._stop.is_set():
            return
        self.say("fault", planned)
        first = self._rounds + 1
        with self._fault(planned):
            await self._pause(planned.seconds)
        # one round may wait for its commit, while the next one has begun
        self._faults.append(Fault(planned, Period(first, self._rounds + 2, planned.seconds)))

    @contextmanager
    def _fault(self, planned: PlannedFault) -> Iterator[None]:
        miner = next((each for each in self._federation.miners if each.member.name == planned.member), None)
        member = miner.member if miner else self._leadership.leader
        with ExitStack() as stack:
            if planned.fault in OUTAGES:
                self._down.add(member.name)
                stack.callback(self._down.discard, member.name)
            if miner and planned.fault in LINK:
                for relay in miner.relays:
                    stack.enter_context(LINK[planned.fault](relay))
            else:
                fault = death if planned.fault == DEATH else MACHINE[planned.fault]
                stack.enter_context(fault(member))
            yield

    async def _pause(self, seconds: float) -> None:
        """Wait; end early if interrupted."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._stop.wait()

    async def _finish(self) -> Period:
        """Continue the run for some rounds, each with all miners, and with the leader alone."""
        validator, miners = self._leadership.leader, len(self._federation.miners)
        for each in sorted(self._federation.validators, key=lambda each: each is validator):  # so none takes over
            each.held = True  # it ends by itself
            each.interrupt()
            await self._follow(_END_SECONDS, each.ended)
        first = self._leadership.committed() + 1
        last = first + _LAST_ROUNDS - 1
        validator.flags += ["--rounds", str(last), "--round.min_miners", str(miners), "--round.quorum", "1"]
        validator.start()
        await self._follow(_END_SECONDS + _LAST_ROUNDS * self._settings.round.deadline, validator.ended)
        if validator.ended() and (crash := validator.crash(expected=0)):
            self._crashes.append(crash)
        return Period(first, last, 0.0)

    async def _follow(self, seconds: float, until: Callable[[], bool]) -> None:
        """Look after the programs for `seconds`, or until a condition holds."""
        last = time.monotonic()
        end = last + seconds
        while last < end and not until():
            await asyncio.sleep(_TICK)
            now = time.monotonic()
            await self._look(now - last)
            last = now

    async def _look(self, passed: float) -> None:
        """Start programs that have ended, and count rounds; `passed`: seconds since the last call."""
        for member in self._federation.members:
            member.ready()  # records the CPU time of a start as soon as it is complete
            if member.ended() and not member.held:
                if crash := member.crash():
                    self.say("crash", crash)
                    self._crashes.append(crash)
                member.start()
        await self._federation.open_relays()
        validator, term = self._leadership.look()
        if term != self._term or not validator.ready():
            self._term = term
            self._waited = 0.0  # the round is repeated
            self._led = 0.0
            self._alive = 0.0
            self._interrupted = True
            return
        if not validator.held:
            self._waited += passed
        if validator.name in self._down:
            self._interrupted = True
        else:
            self._led += passed
            miners = [miner.member for miner in self._federation.miners]
            self._alive += passed * fmean(each.ready() and each.name not in self._down for each in miners)
        if (rounds := self._leadership.committed()) > self._rounds:
            self._check_time(rounds)
            self._end_period(rounds)

    def _end_period(self, rounds: int) -> None:
        """Note the time in which the rounds up to number `rounds` were committed."""
        now = time.monotonic()
        whole = now - self._commit
        self._periods.append(Period(self._rounds + 1, rounds, self._led, whole, self._alive, self._interrupted))
        self._rounds = rounds
        self._commit = now
        self._waited = 0.0
        self._led = 0.0
        self._alive = 0.0
        self._interrupted = False

    def _check_time(self, number: int) -> None:
        """Note a round that takes too long."""
        if self._waited > self._settings.round.deadline + _LATE:
            self._late.append(f"round {number}: {self._waited:.1f} s")
