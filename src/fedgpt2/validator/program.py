"""Lead a run: check the settings, build the parts of the run, and train.

`fedgpt2.tools.simulate` builds its runs from the same parts, with miners in its own process.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, nullcontext, suppress
from dataclasses import dataclass, replace

import torch
from msgspec import structs

from fedgpt2.config import ValidatorConfig, path_of
from fedgpt2.config.defaults import with_profile
from fedgpt2.data.corpus import Corpus, Tokenised
from fedgpt2.data.sources import divide, open_source
from fedgpt2.data.spool import Progress
from fedgpt2.errors import UsageError
from fedgpt2.event_loop import Stop, Stopped, entered_off_loop, off_loop, until_stopped
from fedgpt2.model.hardware import device_errors, prepare
from fedgpt2.model.pretrained.folder import with_size
from fedgpt2.model.state import FlatState
from fedgpt2.network.chain.subnet import Subnet, open_subnet, repeat
from fedgpt2.network.link.client import Address
from fedgpt2.network.link.mirror import Mirror, open_store
from fedgpt2.network.link.ports import reachable
from fedgpt2.network.link.reverse import ReverseListener
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.identity.wallet import open_hotkey
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.ledger.run_info import read_info
from fedgpt2.reporting.ledger.stop_losses import read_stop_losses
from fedgpt2.reporting.ledger.stored_end import infer_end
from fedgpt2.reporting.observe.observer import Both, Observer
from fedgpt2.reporting.observe.text import Phase, announced, report_progress
from fedgpt2.types import Hotkey
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.direct.switch import OwnMachine, Switch
from fedgpt2.validator.miners.connections import connected_miners
from fedgpt2.validator.miners.epoch_pay import open_epoch_pay
from fedgpt2.validator.miners.invitation import public_place
from fedgpt2.validator.miners.links import with_port_of_links
from fedgpt2.validator.miners.payment import Payment
from fedgpt2.validator.miners.ports import addresses_of, forwarding_line, open_listener
from fedgpt2.validator.miners.tenure import ALONE, Tenure
from fedgpt2.validator.news import Newsroom
from fedgpt2.validator.ordering import await_own_miners
from fedgpt2.validator.parts import build_context, check_names, check_sequence, most_miners, run_start
from fedgpt2.validator.plan.schedule import max_order_windows
from fedgpt2.validator.recipients import LeaderRecipients
from fedgpt2.validator.roles import RoundListener
from fedgpt2.validator.run.directory import RunDirectory, begun_manifest, open_run_directory
from fedgpt2.validator.run.length import longest_sequence
from fedgpt2.validator.run.migration.reading import KeepBest, with_split
from fedgpt2.validator.run.recipe import earlier_rows, first_split, run_template, run_tokenizer
from fedgpt2.validator.run.requirements import check_direct, check_machine, check_model
from fedgpt2.validator.run.settings import change_notices, resolve_for_run
from fedgpt2.validator.run.validation import data_of
from fedgpt2.validator.speculation import Speculator
from fedgpt2.validator.startup import LoadedRun, PreparedRun, load_run, prepare_run
from fedgpt2.validator.step.training import Training
from fedgpt2.validator.training_loop import run_rounds

__all__ = ["Attendance", "Leadership", "lead", "open_text", "report_start", "say_addresses"]


def open_text(config: ValidatorConfig, progress: Progress | None = None) -> Corpus:
    """Open the text of a run; `config` must be resolved, and `with_length` then fits it to the text."""
    begun = begun_manifest(config)
    if _is_run_directory(config):
        raise UsageError(
            f"--run.dir {config.run.dir} is the folder of the data set; name another, which may lie inside it"
        )
    source = open_source(data_of(config, begun), begun, progress, run_template(config), first_split(config))
    corpus = divide(
        source,
        config.data,
        config.model.shape.window,
        config.run.seed,
        max_order_windows(config),
        tokenizer=run_tokenizer(config, source),
        eval_windows=config.run.eval_windows,
        begun=begun,
        longest=longest_sequence(config),
        progress=progress,
    )
    corpus = with_split(config, corpus)
    corpus.earlier = earlier_rows(config, corpus)
    return corpus


def _is_run_directory(config: ValidatorConfig) -> bool:
    """Whether `--data.source` names the run's directory, whose files would become text."""
    text = os.path.expanduser(config.data.source.removeprefix("text:"))
    is_file = config.data.source not in ("sample", "refinedweb")
    return is_file and os.path.realpath(text) == os.path.realpath(path_of("--run.dir", config.run.dir))


def _unheard(_ctx: RunContext, _subnet: Subnet | None) -> AbstractAsyncContextManager[RoundListener]:
    return nullcontext(RoundListener())


@dataclass(frozen=True)
class Leadership:
    """What a leader has beside its miners: other validators, or devices of its own; by default neither."""

    tenure: Tenure = ALONE
    miners_port: ReverseListener | None = None  # if the caller keeps it open between terms
    listener: Callable[[RunContext, Subnet | None], AbstractAsyncContextManager[RoundListener]] = _unheard
    machine: OwnMachine | None = None  # for direct rounds, which no follower could check
    export: Callable[[], None] | None = None  # writes the model from the run's directory when the run ends; blocking
    keep_best: KeepBest | None = None  # see `prepare_run`
    tokenised: Tokenised | None = None  # the text that this validator has read as a follower


_ALONE = Leadership()


async def lead(
    config: ValidatorConfig,
    stop: Stop,
    observer: Observer,
    subnet: Subnet | None = None,
    leadership: Leadership = _ALONE,
) -> bool:
    """Train until the run is over or `stop` is set; returns whether the run is over.

    `subnet` replaces the one that `config.chain` names. Raises a FedGPT2Error with a one-line message if the run cannot
    start or go on.
    """
    device = prepare(config.device, config.run.threads)
    config = replace(config, device=str(device)) if config.device == "auto" else config
    addresses = addresses_of(config)
    check_names(with_profile(config))
    if config.mirror.store:
        open_store(config.mirror, config.round.deadline)  # raises UsageError before the text is read
    subnet = subnet or await off_loop(open_subnet, config.chain)
    try:
        async with announced("loading the model", observer.waiting):
            config = await until_stopped(stop, off_loop(with_size, config))
        typed = config
        config = await off_loop(resolve_for_run, config)
        with device_errors(device):
            await off_loop(check_model, config, device, direct=leadership.machine is not None)
            return await _train(config, device, addresses, subnet, stop, observer, leadership, typed=typed)
    except Stopped:
        observer.notice("stopped before the first round")
        return False


async def _train(
    config: ValidatorConfig,
    device: torch.device,
    addresses: list[Address],
    subnet: Subnet | None,
    stop: Stop,
    observer: Observer,
    leadership: Leadership,
    *,
    typed: ValidatorConfig,
) -> bool:
    """Open the data set and the wallet, and train. `typed`: `config` before it was resolved."""
    async with AsyncExitStack() as stack:
        async with announced("reading the data set", observer.waiting) as progress:
            corpus = await until_stopped(stop, off_loop(open_text, config, progress))
        stack.push_async_callback(off_loop, corpus.close)
        if leadership.tokenised:
            corpus.take_over(leadership.tokenised)
        for line in await off_loop(change_notices, typed):  # only now, or they would bury a mistyped file name
            observer.explain(line)
        check_sequence(config, corpus.manifest)
        loopback = all(address.loopback for address in addresses) and subnet is None
        signer = Signer(await off_loop(open_hotkey, config.wallet, create=loopback, notice=observer.notice))
        config = replace(config, validator=typed.validator)  # `open_listener` must see whether the user chose the port
        config = await off_loop(with_port_of_links, config)
        say_addresses(config, addresses, signer, observer)
        run = await prepare_run(config, typed, corpus, stop=stop, observer=observer, keep_best=leadership.keep_best)
        return await _train_on(run, signer, device, addresses, subnet, stop, observer, leadership)


async def _train_on(
    run: PreparedRun,
    signer: Signer,
    device: torch.device,
    addresses: list[Address],
    subnet: Subnet | None,
    stop: Stop,
    observer: Observer,
    leadership: Leadership,
) -> bool:
    config, corpus, template = run
    if corpus.manifest.must_be_sent and not config.data.share:
        observer.notice("this machine applies the model's chat template, so others can join only with --data.share")
    opened = open_run_directory(config, corpus, template=template)
    async with entered_off_loop(opened) as directory:
        directory.direct = leadership.machine is not None
        config, training, done, report = await _load(run, device, directory, stop, observer)
        corpus.prefetch_held_out()
        lease = training.contributions.receiving(directory.buffers.lease)
        port, tenure = leadership.miners_port, leadership.tenure
        opening = nullcontext(port) if port else open_listener(config, addresses, signer.hotkey, observer.notice)
        async with AsyncExitStack() as connections:
            port = await connections.enter_async_context(opening)
            connecting = connected_miners(config, port, signer, directory, lease, observer, tenure)
            collector, discovery = await connections.enter_async_context(connecting)
            if port and (forwarding := forwarding_line(config, port.port)):
                observer.announce(forwarding)
            parts = config, directory, training, corpus, signer, collector, report, stop, tenure.term
            ctx = await until_stopped(stop, off_loop(build_context, *parts))
            del training, parts  # `Switch` and the export must be able to free the buffers
            by_epochs = await open_epoch_pay(ctx.config, subnet, signer, ctx.ranking, directory.ledger, observer)
            ctx.listener = await connections.enter_async_context(leadership.listener(ctx, subnet))
            ctx.mirror = _mirror(ctx, observer)
            ctx.speculator = Speculator(discovery.shared) if discovery.shared else None
            await report_start(ctx, addresses, done, observer, leadership.machine)
            if subnet:
                payment = Payment(subnet, signer, addresses, discovery, ctx.ranking, observer.notice, by_epochs)
                collector.spawn(repeat(subnet, payment.poll, observer.notice))

            newsroom = Newsroom(ctx, done, discovery.readers, discovery.bystanders)
            switch = None
            if leadership.machine:
                switch = Switch(ctx, leadership.machine, discovery, observer)
                connections.push_async_callback(switch.aclose)
            else:
                with suppress(Stopped):
                    await until_stopped(stop, await_own_miners(ctx.config, collector))
            told = Both(Attendance(ctx, observer), Both(observer, newsroom))
            disconnect = connections.aclose
            recipients = LeaderRecipients(ctx, observer, newsroom, switch, leadership.export, disconnect, by_epochs)
            return await run_rounds(ctx, done, told, switch=switch, recipients=recipients) is None


async def _load(
    run: PreparedRun, device: torch.device, directory: RunDirectory, stop: Stop, observer: Observer
) -> LoadedRun:
    """Check that the run fits this machine, and load it."""
    config = run.config
    if directory.direct:
        observer.notice(await off_loop(check_direct, config, device))
    else:
        observer.notice(await off_loop(check_machine, config, device, most_miners(config)))

    def build(config: ValidatorConfig, weights: FlatState | None) -> Training:
        return Training(config, device, weights, direct=directory.direct)

    await off_loop(lambda: infer_end(directory.ledger, read_info(directory.path)))
    return await load_run(config, run.corpus, directory, build=build, stop=stop, observer=observer)


class Attendance(Observer):
    """Tells an observer with each round which miners are connected; a record need not name those without an order."""

    def __init__(self, ctx: RunContext, observer: Observer) -> None:
        self._collector = ctx.collector
        self._observer = observer

    def round_done(self, record: RoundRecord) -> None:
        """Pass on who is connected."""
        del record
        self._observer.miners_connected({miner.hotkey for miner in self._collector.miners})


def _mirror(ctx: RunContext, observer: Observer) -> Mirror | None:
    config = ctx.config
    if not config.mirror.store:
        return None
    limit = config.round.deadline
    store = open_store(config.mirror, limit)
    return Mirror(store, config.mirror.url, ctx.directory.run_id, limit, observer.notice, ctx.collector.spawn)


async def report_start(
    ctx: RunContext,
    addresses: Sequence[Address],
    done: int,
    observer: Observer,
    machine: OwnMachine | None,
    *,
    sites: Mapping[Hotkey, int] | None = None,
    phase: Callable[[], Phase | None] | None = None,
) -> None:
    """Tell the observer of the run, and from now on what its rounds wait for.

    `sites`: see `RunStart`. `phase` replaces `Collector.phase`.
    """
    start = await off_loop(run_start, ctx, [str(address) for address in addresses], done)
    await off_loop(ctx.directory.ledger.set_meta, {"text_tokens": str(start.text_tokens)})  # for the page
    hotkeys = await off_loop(ctx.directory.ledger.axon_keys)
    if machine:  # its port may be a new one; it was the first to take its name
        names = await off_loop(ctx.directory.ledger.names)
        if host := next((hotkey for hotkey, name in names.items() if name == machine.name), None):
            hotkeys[machine.axon] = host
    observer.started(structs.replace(start, hotkeys=hotkeys, sites=dict(sites or {})))
    for number, loss in (await off_loop(read_stop_losses, ctx.directory.ledger)).items():
        observer.evaluated_at_stop(number, loss)
    ctx.collector.spawn(report_progress(phase or ctx.collector.phase, observer.waiting))


def say_addresses(config: ValidatorConfig, addresses: Sequence[Address], signer: Signer, observer: Observer) -> None:
    """Say what miners and followers must know of this validator."""
    if not all(address.loopback for address in addresses):
        observer.notice(f"miners accept this validator with --axon.validators {signer.hotkey}")
    if any(address.connects_itself for address in addresses):
        observer.notice(f"miners that connect themselves need --validator {signer.hotkey}@{public_place(config)}")
    if config.followers.port:
        place = Address(reachable(config.followers.host), config.followers.port)
        observer.notice(f"followers join with --follow {signer.hotkey}@{place}")
    if config.data.share:
        observer.notice(
            f"--data.share: miners that name this validator, {signer.hotkey}, get their training data from it"
        )
