"""The devices of `fedgpt2 train` as one miner: in this process for direct rounds, in other ones for checked rounds.

Either way, each device has a process, and `torch.distributed` adds up their gradients. With adapters, the first
device always computes in this process, which holds the base.
"""

import asyncio
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch

from fedgpt2.api.running import Background
from fedgpt2.config import Gradient, MinerConfig, TrainConfig, ValidatorConfig
from fedgpt2.config.conditions import may_stream
from fedgpt2.config.flags import changed_flags
from fedgpt2.data.rows import read_units
from fedgpt2.data.terms import RunTerms
from fedgpt2.errors import DeviceError, Refused, SetupError, UsageError
from fedgpt2.event_loop import Stop, Stopped, entered_off_loop, off_loop, until_stopped
from fedgpt2.miner.journal import OrderJournal
from fedgpt2.miner.program import run_miner
from fedgpt2.miner.site.consent import check_terms
from fedgpt2.miner.site.privacy_account import statement
from fedgpt2.miner.site.terms_review import Review
from fedgpt2.model.device import nvidia
from fedgpt2.model.device.failures import why_dead
from fedgpt2.model.device.memory import usable_memory
from fedgpt2.model.device.selection import NO_GPU, resolve, why_no_gpu
from fedgpt2.model.precision import UNCHECKED
from fedgpt2.network.link.axon_address import parse
from fedgpt2.network.link.interface import ConnectedMiner
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.identity.wallet import open_hotkey
from fedgpt2.protocol.streaming import STREAMING
from fedgpt2.reporting.observe.factory import lines_for
from fedgpt2.reporting.observe.observer import OwnLoss
from fedgpt2.reporting.observe.text import many
from fedgpt2.run.own_losses import store_own_loss
from fedgpt2.system.launch.child import ProcessGroup
from fedgpt2.training.algorithms import algorithm_of, algorithm_of_strategy
from fedgpt2.training.algorithms.base import Algorithm
from fedgpt2.training.codec import decoded_bytes
from fedgpt2.training.gradient.distributed import Distributed
from fedgpt2.training.gradient.processes import LocalRank, connected_locally
from fedgpt2.training.gradient.registry import build
from fedgpt2.types import Hotkey
from fedgpt2.units import volume
from fedgpt2.validator.machine_requirements import check_machine
from fedgpt2.validator.mode import OwnDevice
from fedgpt2.validator.notices.lora_advice import memory_advice
from fedgpt2.validator.step.device_memory import free_bytes, leaving
from fedgpt2.validator.step.device_needs import adapter_bytes, device_bytes, fitting_bytes, miner_bytes

_POLL_SECONDS = 0.2  # between two looks at a miner that starts


class LocalMachine:
    """Implements `validator.direct.OwnMachine`."""

    def __init__(
        self,
        miner: MinerConfig,
        devices: Sequence[str],
        logs: Path,
        notice: Callable[[str], None],
        at_home: Callable[[str], None] | None = None,
    ) -> None:
        """`miner`: its settings, with the first of the `devices`; `logs`: the folder for the processes' output.

        `at_home` gets what only this machine knows of its rows, as a protected site.
        """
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

    def ended(self) -> list[str]:
        """Return the last words of each process that has ended although it is needed."""
        return [] if self._is_starting else self._last_words()

    def review(self, run: RunTerms) -> None:
        """See `OwnMachine`."""
        own = self._miner.own_data
        if not (own and self._at_home):
            return
        try:
            check_terms(run, self._miner)
        except Refused as refusal:
            raise UsageError(f"no site would take this run: {refusal.detail}") from refusal
        units = read_units(own)
        review = Review.of(units, run, run.manifest.seq_len)
        for subject, line in [*review.lines(), ("budget", statement(units, self._miner.privacy))]:
            self._reviewed.add(f"{subject}: {line}")
            self._at_home(f"{subject}: {line}")
        if misfit := review.misfit():
            raise UsageError(f"{own.source}: {misfit}")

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
            async with self._in_thread(miner) if config.model.shape.lora else self._started(miner, first_rank=0):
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
        hotkey = Signer(open_hotkey(miner.wallet, create=True, notice=lambda _line: None)).hotkey
        with closing(OrderJournal(Path(miner.run.dir, hotkey))) as journal, connected_locally(device, rank) as others:
            if others is not None:
                # one pass on one device takes less time than sending weights and gradients to the others
                strategy = Distributed(strategy, others, alone=miner.gradient.micro_batch)
            yield OwnDevice(ConnectedMiner(hotkey, self.axon), strategy, journal.keep_receipt)


# --- A miner of `fedgpt2 train` in the validator's process, so that both compute with one copy of a frozen base.
# It gets orders, signs and is audited like any other. Two processes could share a GPU's memory only through CUDA's IPC,
# which a Mac and a CPU lack.

_Say = Callable[[str], object]
_ALONE = LocalRank(0, 1, "")


class MinerThread:
    """Starts the miner at once."""

    def __init__(self, config: MinerConfig, log: Path, rank: LocalRank = _ALONE, at_home: _Say | None = None) -> None:
        """`log`: the file for its lines, NAME.log. `rank`: its place among the processes of several devices.

        `at_home`: see `run_miner`.
        """
        self._name = log.stem
        self._background = Background(partial(_mine, config, log, rank, at_home))

    def ended(self) -> list[str]:
        """Return its last words if it has ended, as `ProcessGroup.ended` does."""
        outcome = self._background.ended
        return [f"{self._name} ended: {outcome.exception() or 'no error'}"] if outcome.done() else []

    def close(self) -> None:
        """End it and wait for that, unless it has `ended`. Blocking."""
        if not self.ended():
            self._background.stop()


async def _mine(config: MinerConfig, log: Path, rank: LocalRank, at_home: _Say | None, stop: Stop) -> None:
    with await off_loop(log.open, "w", encoding="utf-8") as output, suppress(Stopped):
        async with AsyncExitStack() as stack:
            connecting = entered_off_loop(connected_locally(resolve(config.device), rank))
            processes = await until_stopped(stop, stack.enter_async_context(connecting))
            await run_miner(
                config, stop, lines_for(output, config.log.format).notice, processes=processes, at_home=at_home
            )


# --- Choose the devices of `fedgpt2 train`: by default, all GPUs that can work for the run.


class Devices(NamedTuple):
    """The devices that compute, and the lines that say why others do not."""

    names: list[str]  # the first one also has the validator
    notices: list[str]


def choose_devices(config: TrainConfig, run_on: Callable[[TrainConfig], ValidatorConfig]) -> Devices:
    """Return the devices that `config.device` lists, or for `auto` and `cuda` the GPUs that can work. Blocking.

    `run_on`: returns the resolved settings of the run, for a configuration that names one device.
    Raises DeviceError if a listed device is missing or does not compute, and UsageError.
    """
    name = config.device
    gpus = [torch.device("cuda", number) for number in range(nvidia.cuda_count())]
    if name not in ("auto", "cuda") or len(gpus) < 2:
        cause = why_no_gpu() if name == "auto" else ""
        return Devices(_listed(name), [cause] if cause and cause != NO_GPU else [])

    faults = {gpu: _why_unusable(gpu) for gpu in gpus}
    working = [gpu for gpu in gpus if not faults[gpu]]
    if not working:
        return Devices(_listed("cpu" if name == "auto" else "cuda:0"), [faults[gpus[0]]])
    if len(working) > 1:
        needed = miner_bytes(run_on(replace(config, device=str(working[0]))), 1)
        free = {gpu: _free_memory(gpu) for gpu in working}
        roomiest = max(working, key=free.__getitem__)  # by itself, it has ways to need less
        for gpu in working:
            if free[gpu] < needed and gpu != roomiest:
                faults[gpu] = f"it has {volume(free[gpu])} of free memory and needs {volume(needed)}"
        working = [gpu for gpu in working if not faults[gpu]]
        if free[working[0]] < 0.9 * free[roomiest]:  # the first one needs the most; a desktop is no reason to swap
            working.sort(key=lambda gpu: gpu != roomiest)
    return Devices([*map(str, working)], [f"{gpu} is not used: {why}" for gpu, why in faults.items() if why])


def _why_unusable(gpu: torch.device) -> str:
    """Run a kernel only if in doubt: it leaves a context, of some hundred megabytes, on another process's GPU."""
    return "" if nvidia.has_kernels(gpu) else why_dead(gpu)


def _free_memory(gpu: torch.device) -> int:
    free = nvidia.free_memory(gpu)
    return usable_memory(gpu) if free is None else free


def _listed(text: str) -> list[str]:
    names = [each.strip() for each in text.split(",")]
    devices = [resolve(name) for name in names]
    gpus = {device for device in devices if device.type == "cuda"}
    if len(devices) > 1:
        if len(gpus) != len(devices) and any(device.type != "cpu" for device in devices):
            raise UsageError(f"--device {text}: list different GPUs, such as cuda:0,cuda:2")
        for gpu in gpus:
            if why := _why_unusable(gpu):
                raise DeviceError(f"--device {text}: {why}")
    return [str(device) if device.type == "cuda" else device.type for device in devices]


# --- Divide a GPU between the validator of `train` and the miners on it.
# A miner halves its micro-batch only when the GPU is full, and the validator would then fail at its next step. So each
# gets its share before they start. If there is no room for both, the validator computes on the CPU.
# With adapters they are in one process and share the base, which a CPU would be too slow to audit.


@dataclass(frozen=True)
class MinerShare:
    """What the miners on the validator's GPU get."""

    gradient: Gradient  # their settings, with a micro-batch that fits
    size: int  # bytes of all together
    validator: torch.device  # that GPU, or the CPU


def host_bytes(config: ValidatorConfig, miners: int = 1) -> int:
    """Return the least bytes on a GPU for the validator of a resolved run and its `miners`, beside the driver's."""
    way = _largest_way(config)
    each = adapter_bytes(config, way) if config.model.shape.lora else miner_bytes(config, 1, way)
    return device_bytes(config, lean=True) + miners * each


def _largest_way(config: ValidatorConfig) -> Algorithm:
    """Another machine may make the run stream at any time, and the miners then keep weights and an optimizer."""
    has_others = config.validator.invite or len(config.axons.addresses) > len(config.axons.own)
    streams = may_stream(config) and (has_others or config.round.streaming == "on")
    return algorithm_of_strategy(STREAMING) if streams else algorithm_of(config)


def share_gpu(config: ValidatorConfig, gradient: Gradient, device: torch.device, miners: int) -> MinerShare:
    """Return the share of the `miners` on the `device` of a resolved run. Raises DeviceError if they do not fit."""
    shape = config.model.shape
    free = free_bytes(device, shape)
    needed = host_bytes(config, miners) if shape.lora else miners * miner_bytes(config, 1)
    if needed > free:
        advice = memory_advice(config, lambda other: host_bytes(other, miners))
        raise DeviceError(
            f"the work of {many(miners, 'miner')} needs {volume(needed)} of memory on {device}, "
            f"{volume(free)} are free: use {'fewer --miners, ' if miners > 1 else ''}--device cpu, "
            f"or for a new run a smaller model or --data.seq_len{advice}"
        )

    way = _largest_way(config)
    if shape.lora:  # each pass fits itself into what is free at the time
        return MinerShare(gradient, miners * adapter_bytes(config, way), device)
    least = miners * miner_bytes(config, 1, way)
    validator = fitting_bytes(config, free - least)
    if validator + least > free:
        return MinerShare(gradient, free, torch.device("cpu"))

    contributions = len(config.axons.own) * decoded_bytes(config.model.shape.schema())
    each = (free - validator - contributions) // miners
    windows = gradient.micro_batch
    while windows > 1 and miner_bytes(config, windows, way) > each:
        windows //= 2
    if windows < gradient.micro_batch and gradient.compile == "auto":  # its trial has no room either
        gradient = replace(gradient, compile="off")
    return MinerShare(replace(gradient, micro_batch=windows), miners * miner_bytes(config, windows, way), device)
