"""The devices of `fedgpt2 train` as one miner: in this process for direct rounds, in other ones for checked rounds.

Either way, each device has a process, and `torch.distributed` adds up their gradients. With adapters or sites, the
first device always computes in this process, which holds the base and knows the terms.
"""

import asyncio
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch

from fedgpt2.api.gpu_share import share_gpu
from fedgpt2.api.miner_thread import MinerThread
from fedgpt2.config import MinerConfig, ValidatorConfig
from fedgpt2.config.flags import changed_flags
from fedgpt2.data.sites.members import absence
from fedgpt2.data.sites.sealed_set import PERSON, SealedSet
from fedgpt2.data.sites.terms import RunTerms
from fedgpt2.errors import Refused, SetupError, UsageError
from fedgpt2.event_loop import entered_off_loop, off_loop
from fedgpt2.miner.journal import OrderJournal
from fedgpt2.miner.site.consent import check_terms
from fedgpt2.miner.site.sealing import sealed_for
from fedgpt2.miner.site.terms_preview import tried_sealing
from fedgpt2.miner.site.terms_review import QUOTING, Review
from fedgpt2.model.device.selection import resolve
from fedgpt2.model.precision_check import UNCHECKED
from fedgpt2.network.link.axon_address import parse
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.identity.wallet import open_hotkey
from fedgpt2.reporting.observe.observer import OwnLoss
from fedgpt2.run.own_losses import store_own_loss
from fedgpt2.system.launch.process_group import ProcessGroup
from fedgpt2.training.gradient.distributed import Distributed
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.fast_way_trial import Trial
from fedgpt2.training.gradient.process_group import LocalRank, connected_locally
from fedgpt2.training.gradient.registry import build
from fedgpt2.types import Hotkey
from fedgpt2.validator.machine_requirements import check_machine
from fedgpt2.validator.mode import OwnDevice
from fedgpt2.validator.step.device_memory import leaving

_POLL_SECONDS = 0.2  # between two looks at a miner that starts
_COMPILING_SECONDS = 600.0  # after which a trial is given up at the end of a run


class LocalMachine:
    """Implements `validator.mode.OwnMachine`."""

    def __init__(
        self,
        miner: MinerConfig,
        devices: Sequence[str],
        logs: Path,
        notice: Callable[[str], None],
        at_home: Callable[[str], None] | None = None,
        example: Callable[[str], None] = lambda _text: None,
    ) -> None:
        """`miner`: its settings, with the first of the `devices`; `logs`: the folder for the processes' output.

        `at_home` gets what only this machine knows of its rows, as a protected site, and `example` one of them.
        """
        self._example = example
        self._at_home = at_home
        self._reviewed: set[str] = set()
        self.axon = str(parse(str(miner.axon.port)))
        self.name = miner.name
        self._miner = miner
        self._devices = devices
        self._logs = logs
        self._notice = notice
        self._children: ProcessGroup | None = None  # while they are needed
        self._thread: MinerThread | None = None
        self._is_starting = False  # the run then goes on alone if the miner fails
        self._trials: list[Trial] = []  # of the fast way, that have outlasted the direct rounds

    def ended(self) -> list[str]:
        """Return the last words of each process that has ended although it is needed."""
        return [] if self._is_starting else self._last_words()

    @property
    def is_compiling(self) -> bool:
        """Whether a trial of the fast way has outlasted the direct rounds."""
        return any(each.verdict() is None for each in self._trials)

    def finish_trials(self, notice: Callable[[str], None]) -> None:
        """Let the trials of a run that is over fill torch's cache, so that the next run starts compiled. Blocking.

        Unless the user has asked for compiling, the wait is no longer than the trials have run so far.
        """
        trials, self._trials = self._trials, []
        ran = time.monotonic() - trials[0].began
        end = time.monotonic() + (_COMPILING_SECONDS if self._miner.gradient.compile == "on" else ran)
        with suppress(KeyboardInterrupt):
            notice("the model is saved; compiling goes on for the next run of it, and Ctrl-C skips that")
            for trial in trials:
                trial.wait(end - time.monotonic())

    def review(self, run: RunTerms, *, is_new: bool) -> None:
        """See `OwnMachine`."""
        if run.terms.hostile is not None:
            hotkey = Signer(open_hotkey(self._miner.wallet, create=True, notice=lambda _line: None)).hotkey
            if hotkey not in run.terms.hotkeys:
                raise absence(self.name, hotkey)
        with tried_sealing(self._miner) as sealing:
            own, budget = sealing.present, sealing.statement()
        if not (own and self._at_home and is_new):
            return
        try:
            check_terms(run, self._miner, has_persons=own.sealed.noun == PERSON)
        except Refused as refusal:
            raise UsageError(f"no site would take this run: {refusal.detail}") from refusal
        review = Review.of(own, run, run.manifest.seq_len)
        for subject, line in [*review.lines(), ("budget", budget)]:
            self._reviewed.add(f"{subject}: {line}")
            if subject in QUOTING:
                self._example(line if subject == "example" else f"your {subject} are {line}")
            else:
                self._at_home(f"{subject}: {line}")
        if misfit := review.misfit():
            raise UsageError(f"{self._miner.data.own}: {misfit}")

    def sealed(self, run_id: str) -> SealedSet | None:
        """See `OwnMachine`."""
        found = (sealed_for(folder, run_id) for folder in Path(self._miner.run.dir).glob("*/"))
        return next(filter(None, found), None)

    def _show_new(self, line: str) -> None:
        """Show a line of the site at home, unless `review` has just done so."""
        if line in self._reviewed:
            self._reviewed.remove(line)
        elif self._at_home:
            self._at_home(line)

    async def started(self, connecting: Awaitable[None]) -> None:
        """Wait for `connecting`, which ends when the miner is connected. Raises SetupError if it ends before that."""
        waiting = asyncio.ensure_future(connecting)
        try:
            while not (waiting.done() or self._last_words()):
                await asyncio.wait([waiting], timeout=_POLL_SECONDS)
        finally:
            waiting.cancel()
        if lines := self._last_words():
            raise SetupError(f"its own miner cannot start: {lines[0]}")
        self._is_starting = False

    def _last_words(self) -> list[str]:
        return [line for each in (self._children, self._thread) if each for line in each.ended()]

    @asynccontextmanager
    async def computing(self) -> AsyncIterator[OwnDevice]:
        """Compute on the first device in this process, with a further process for each of the others."""
        async with self._started(self._miner, first_rank=1) as rank, entered_off_loop(self._opened(rank)) as own:
            yield own
            self._children = None  # they end as soon as this process disconnects

    @asynccontextmanager
    async def mining(self, config: ValidatorConfig, validator: Hotkey) -> AsyncIterator[torch.device]:
        """See `OwnMachine`."""
        self._trials = []  # the miner has its own
        device = resolve(self._miner.device)
        miner = replace(self._miner, axon=replace(self._miner.axon, validators=(validator,)))
        with ExitStack() as shares:
            self._is_starting = True
            shares.callback(setattr, self, "_is_starting", False)
            if device.type != "cpu":
                share = await off_loop(share_gpu, config, miner.gradient, device, 1)
                shares.enter_context(leaving(device, share.size))
                miner = replace(miner, gradient=share.gradient)
                device = share.validator
            self._notice(await off_loop(check_machine, config, device, config.data.sites or 2))
            is_here = config.model.shape.lora or config.data.sites
            async with self._in_thread(miner) if is_here else self._started(miner, first_rank=0):
                yield device

    def _tell_at_home(self, loop: asyncio.AbstractEventLoop, show: Callable[[str], None], line: str) -> None:
        """Show a line of the own protected site, and keep its loss for the page. It is called in the site's thread."""
        loop.call_soon_threadsafe(show, line)
        if isinstance(line, OwnLoss):
            try:
                store_own_loss(self._logs.parent, line.epochs, line.loss)
            except SetupError as error:  # the site's step must not fail for the sake of a chart
                loop.call_soon_threadsafe(show, f"the page lacks this loss: {error}")

    @asynccontextmanager
    async def _in_thread(self, miner: MinerConfig) -> AsyncIterator[None]:
        async with self._started(miner, first_rank=1) as rank:
            at_home = partial(self._tell_at_home, asyncio.get_running_loop(), self._show_new) if self._at_home else None
            thread = MinerThread(miner, self._logs / "miner-1.log", rank, at_home)
            self._thread = thread
            try:
                yield
            finally:
                self._thread = None
                self._children = None  # they end as soon as the miner disconnects
                await off_loop(thread.close)

    @asynccontextmanager
    async def _started(self, miner: MinerConfig, first_rank: int) -> AsyncIterator[LocalRank]:
        """Run `fedgpt2 miner` for each device from `first_rank` on; yields the place of rank 0 among them."""
        with tempfile.TemporaryDirectory(dir=self._logs) as folder:
            first = LocalRank(0, len(self._devices), str(Path(folder, "store")))
            async with entered_off_loop(ProcessGroup(self._logs, is_deaf=True)) as children:
                # on the event loop, because a child ends with the thread that has started it
                for rank in range(first_rank, first.size):
                    flags = changed_flags(replace(miner, device=self._devices[rank]))
                    name = f"miner-1-rank-{rank}" if rank else "miner-1"
                    children.start(name, "fedgpt2", ("miner", *flags), replace(first, rank=rank).environment())
                self._children = children
                try:
                    yield first
                finally:
                    self._children = None

    @contextmanager
    def _opened(self, rank: LocalRank) -> Iterator[OwnDevice]:
        """Open the miner's wallet and receipts, and connect to the other devices. Blocking."""
        miner = self._miner
        device = resolve(miner.device)
        strategy = build(miner.gradient, device, say=self._notice, least_cosine=UNCHECKED)
        exact = strategy if isinstance(strategy, Exact) else None
        hotkey = Signer(open_hotkey(miner.wallet, create=True, notice=lambda _line: None)).hotkey
        with closing(OrderJournal(Path(miner.run.dir, hotkey))) as journal, connected_locally(device, rank) as others:
            if others is not None:
                # one pass on one device takes less time than sending weights and gradients to the others
                strategy = Distributed(strategy, others, alone=miner.gradient.micro_batch)
            yield OwnDevice(
                ConnectedMiner(hotkey, self.axon), strategy, journal.keep_receipt, exact.tally if exact else None
            )
        self._trials = exact.fast_way.running if exact and exact.fast_way else []
