"""The start of a validator that leads its run: its data set, its ports, its miners, and its mode."""

from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, nullcontext
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from msgspec import structs

from fedgpt2.config import ValidatorConfig
from fedgpt2.data.corpus import Tokenised, local
from fedgpt2.data.dataset import DataSet
from fedgpt2.event_loop import Stop, off_loop, until_stopped
from fedgpt2.model.device.selection import resolve
from fedgpt2.model.pretrained.extras import Papers
from fedgpt2.network.link.mirror import Mirror, open_store
from fedgpt2.network.link.reverse_listener import ReverseListener
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.reporting.observe.protected_run import with_protection
from fedgpt2.reporting.observe.view import DETAILS_FILE, RunView
from fedgpt2.reporting.observe.waiting import Phase, announced, report_progress
from fedgpt2.run.directory import RunDirectory
from fedgpt2.run.ledger.stop_losses import read_stop_losses
from fedgpt2.run.ledger.stored_end import EndCause, end_at_rest, store_interruption
from fedgpt2.run.migration.manifest import KeepBest
from fedgpt2.run.settings import settings_json
from fedgpt2.system.storage.files import write_durably
from fedgpt2.types import Hotkey
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.leader_end import LeaderRecipients
from fedgpt2.validator.machine_requirements import check_model
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.miners.connections import CheckSeat, connected_miners
from fedgpt2.validator.miners.discovery import Discovery
from fedgpt2.validator.miners.ports import addresses_of, forwarding_line, open_listener
from fedgpt2.validator.miners.tenure import ALONE, Tenure
from fedgpt2.validator.mode import Mode, OwnMachine
from fedgpt2.validator.news import Newsroom
from fedgpt2.validator.round_roles import RoundListener
from fedgpt2.validator.run_summary import run_start
from fedgpt2.validator.startup import LoadedRun, Start, open_text, prepare_run

if TYPE_CHECKING:
    from fedgpt2.network.chain.subnet import Subnet
    from fedgpt2.validator.subnet.epoch_pay import EpochPay


def _unheard(_ctx: RunContext, _subnet: "Subnet | None") -> AbstractAsyncContextManager[RoundListener]:
    return nullcontext(RoundListener())


@dataclass(frozen=True)
class Leadership:
    """What a leader has beside its miners: other validators, or devices of its own; by default neither."""

    tenure: Tenure = ALONE
    miners_port: ReverseListener | None = None  # if the caller keeps it open between terms
    listener: Callable[[RunContext, "Subnet | None"], AbstractAsyncContextManager[RoundListener]] = _unheard
    machine: OwnMachine | None = None  # for direct rounds, which no follower could check, or as one of the sites
    export: Callable[[], None] | None = None  # writes the model from the run's directory when the run ends; blocking
    keep_best: KeepBest | None = None  # see `prepare_run`
    tokenised: Tokenised | None = None  # the text that this validator has read as a follower
    papers: Callable[[], Papers | None] = lambda: None  # of the model that sites get; blocking
    is_time_up: Callable[[], bool] = lambda: False  # see `run_rounds`


@dataclass(kw_only=True)
class LeaderStart(Start):
    """The `Start` of a leader whose data is on its machine."""

    typed: ValidatorConfig  # the settings before they were resolved
    leadership: Leadership
    subnet: "Subnet | None"
    view: RunView  # that `observer` keeps up to date
    connections: AsyncExitStack = field(default_factory=AsyncExitStack)  # to miners and followers
    offer: bytes = field(init=False, default=b"")  # see `ReverseListener`
    discovery: Discovery = field(init=False)
    by_epochs: "EpochPay | None" = field(init=False, default=None)

    @classmethod
    async def open_data(
        cls, config: ValidatorConfig, stop: Stop, observer: Observer, leadership: Leadership
    ) -> DataSet:
        """Check that the model fits the device, and open the data set. `config` must be resolved."""
        await off_loop(check_model, config, resolve(config.device), direct=cls.policy.trains_alone)
        async with announced("reading the data set", observer.waiting) as progress:
            corpus = await until_stopped(stop, off_loop(open_text, config, progress))
        if leadership.tokenised:
            corpus.take_over(leadership.tokenised)
        return corpus

    async def fit(self, config: ValidatorConfig, data: DataSet) -> ValidatorConfig:
        """Return the settings with which the run's directory is opened."""
        if data.manifest.must_be_sent and not config.data.share:
            self.observer.explain("this machine applies the model's chat template, so miners need --data.share")
        keep_best = self.leadership.keep_best
        return await prepare_run(
            config, self.typed, local(data), stop=self.stop, observer=self.observer, keep_best=keep_best
        )

    async def connect(self, run: LoadedRun, stack: AsyncExitStack, seats: CheckSeat | None = None) -> Collector:
        """See `Start`, and `connected_miners` for `seats`."""
        config = run.config
        observer = self.observer
        connections = await stack.enter_async_context(self.connections)
        port = self.leadership.miners_port
        if port is None:
            listening = open_listener(config, addresses_of(config), self.signer.hotkey, observer.notice)
            port = await connections.enter_async_context(listening)
        if port:
            port.offer = self.offer
        lease = run.buffers.training.contributions.receiving(run.directory.buffers.lease)
        tenure = self.leadership.tenure
        connecting = connected_miners(config, port, self.signer, run.directory, lease, observer, tenure, seats)
        collector, self.discovery = await connections.enter_async_context(connecting)
        if port and (forwarding := forwarding_line(config, port.port)):
            observer.announce(forwarding)
        return collector

    async def complete(self, ctx: RunContext) -> RunContext:
        """Add the followers and the mirror, and begin to pay on the subnet."""
        config = ctx.config
        subnet = self.subnet
        notice = self.observer.notice
        ledger = ctx.directory.ledger
        if subnet:  # other runs load nothing of the chain
            from fedgpt2.network.chain.subnet import repeat
            from fedgpt2.validator.subnet.epoch_pay import open_epoch_pay
            from fedgpt2.validator.subnet.polling import Payment

            self.by_epochs = await open_epoch_pay(config, subnet, self.signer, ctx.ranking, ledger, self.observer)
        listener = await self.connections.enter_async_context(self.leadership.listener(ctx, subnet))
        mirror = None
        if config.mirror.store:
            limit = config.round.deadline
            store = open_store(config.mirror, limit)
            mirror = Mirror(store, config.mirror.url, ctx.directory.run_id, limit, notice, ctx.collector.spawn)
        if subnet:
            addresses = addresses_of(config)
            payment = Payment(subnet, self.signer, addresses, self.discovery, ctx.ranking, notice, self.by_epochs)
            ctx.collector.spawn(repeat(subnet, payment.poll, notice))
        return replace(ctx, listener=listener, mirror=mirror)

    async def stopped(self, directory: RunDirectory) -> None:
        """Report the end that the run has, or else this one."""
        if self.leadership.tenure.valid():  # otherwise it goes on as a follower
            await off_loop(store_interruption, directory.ledger, EndCause.SIGNAL)
            self.observer.finished(await off_loop(end_at_rest, directory.ledger, str(directory.path)))

    async def rounds(self, ctx: RunContext, done: int, kind: type[Mode]) -> tuple[Mode, LeaderRecipients]:
        """Report the run, and return its mode, which is of this `kind`, and those who wait for its end."""
        await self._report(ctx, done, ctx.collector.phase)
        newsroom = Newsroom(ctx, self.view, self.discovery.readers, self.discovery.bystanders)
        mode = kind(ctx, self.observer, self.leadership.machine, self.discovery)
        self.connections.push_async_callback(mode.release)
        export = self.leadership.export
        disconnect = self.connections.aclose
        return mode, LeaderRecipients(ctx, self.observer, newsroom, mode, export, disconnect, self.by_epochs)

    def expected_axons(self, config: ValidatorConfig) -> list[str]:
        """Return the addresses of the miners that the screens show from the start."""
        return [str(address) for address in addresses_of(config)]

    async def _report(
        self,
        ctx: RunContext,
        done: int,
        phase: Callable[[], Phase | None],
        sites: Mapping[Hotkey, int] | None = None,
        epoch_offset: float = 0.0,
    ) -> None:
        """Tell the observer of the run, and from now on of the `phase` of its rounds. For the rest, see `RunStart`."""
        ledger = ctx.directory.ledger
        start = await off_loop(run_start, ctx, self.expected_axons(ctx.config), done)
        start = structs.replace(start, sites=dict(sites or {}), epoch_offset=epoch_offset)
        start = await off_loop(with_protection, start, ledger, done + 1)
        # for the page
        await off_loop(ledger.set_meta, {"text_tokens": str(start.text_tokens), "epoch_offset": str(epoch_offset)})
        details = "".join(f"{line}\n" for line in self.view.details)
        await off_loop(write_durably, ctx.directory.path / DETAILS_FILE, details.encode(errors="replace"))
        hotkeys = await off_loop(ledger.axon_keys)
        if machine := self.leadership.machine:  # its port may be a new one; it was the first to take its name
            names = await off_loop(ledger.names)
            if host := next((hotkey for hotkey, name in names.items() if name == machine.name), None):
                hotkeys[machine.axon] = host
        self.observer.configured(settings_json(ctx.config))
        self.observer.started(structs.replace(start, hotkeys=hotkeys))
        for number, loss in (await off_loop(read_stop_losses, ledger)).items():
            self.observer.evaluated_at_stop(number, loss)
        ctx.collector.spawn(report_progress(phase, self.observer.waiting))
