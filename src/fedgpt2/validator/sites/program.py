"""Lead a run with sites: build its parts without any data, gather the sites, and train."""

import dataclasses
from collections.abc import Callable
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass, field
from pathlib import Path

import torch
from msgspec.structs import replace

from fedgpt2.config import DataSource, ValidatorConfig
from fedgpt2.config.conditions import is_protected
from fedgpt2.config.data import OFF
from fedgpt2.config.defaults import with_profile
from fedgpt2.config.privacy import TURN_OFF
from fedgpt2.data.dataset import NO_PAGES, RemoteData
from fedgpt2.data.own import count_held_out, exposure, open_own, read_own, report_on
from fedgpt2.data.reading import reading_of
from fedgpt2.errors import UsageError
from fedgpt2.event_loop import Stop, Stopped, entered_off_loop, off_loop, until_stopped
from fedgpt2.model.hardware import device_errors, prepare
from fedgpt2.model.pretrained.extras import Papers
from fedgpt2.model.pretrained.folder import with_size
from fedgpt2.model.state import FlatState
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.identity.wallet import open_hotkey
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.protocol.sites import Terms
from fedgpt2.reporting.ledger.site_groups import Group, read_groups, store_group
from fedgpt2.reporting.observe.names import Names
from fedgpt2.reporting.observe.observer import Both, Observer
from fedgpt2.reporting.observe.text import announced
from fedgpt2.settings import Auto, part_of
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.direct.switch import OwnMachine
from fedgpt2.validator.miners.connections import connected_miners
from fedgpt2.validator.miners.discovery import Discovery
from fedgpt2.validator.miners.links import with_port_of_links
from fedgpt2.validator.miners.ports import addresses_of, forwarding_line, open_listener
from fedgpt2.validator.miners.tenure import ALONE
from fedgpt2.validator.parts import build_context, check_names, check_sequence
from fedgpt2.validator.program import Attendance, report_start, say_addresses
from fedgpt2.validator.run.directory import begun_manifest, open_run_directory
from fedgpt2.validator.run.initial_weights import fetch_base
from fedgpt2.validator.run.length import steps_notice, with_length
from fedgpt2.validator.run.recipe import OwnFiles, read_recipe, run_template, run_tokenizer, write_recipe
from fedgpt2.validator.run.requirements import check_machine, check_model
from fedgpt2.validator.run.settings import change_notices, new_run_advice, resolve_for_run
from fedgpt2.validator.sites.asking import Asker
from fedgpt2.validator.sites.gathering import Gathering, Trained
from fedgpt2.validator.sites.leading import Sites
from fedgpt2.validator.sites.notices import Naming, WaitNotices, group_lines, new_group_line
from fedgpt2.validator.sites.pooled import first_length, fit_to_group, manifest_for, stored_manifest
from fedgpt2.validator.sites.rounds import SiteRounds
from fedgpt2.validator.sites.seats import Seats, seats_for
from fedgpt2.validator.sites.telling import SiteNewsroom, SiteRecipients
from fedgpt2.validator.sites.terms import check_protectable, first_weights, protection_line, terms_for, with_schedule
from fedgpt2.validator.sites.validation import Validation
from fedgpt2.validator.startup import load_run
from fedgpt2.validator.step.training import Training
from fedgpt2.validator.training_loop import recall_names

__all__ = ["Host", "check_kind", "lead_sites"]


@dataclass(frozen=True)
class Host:
    """What the operator has beside the validator. The functions are blocking, and work on the run's directory."""

    machine: OwnMachine | None = None  # a site that trains on `--data.source`
    export: Callable[[], None] | None = None  # writes the model when the run ends
    keep_best: Callable[[], Path | None] = lambda: None  # exports the best weights so far, and returns their folder
    papers: Callable[[], Papers | None] = lambda: None  # of the model that the sites get


_NO_HOST = Host()


def check_kind(config: ValidatorConfig) -> None:
    """Raise UsageError if `--data.sites` would give a begun run sites, or take them all away. Blocking.

    So it does for a new run with sites whose preset has no tokeniser, and for a begun one with another sequence length
    or protection.
    """
    begun = begun_manifest(config)
    if begun and begun.has_sites != bool(config.data.sites):
        kind = "with" if begun.has_sites else "without"
        raise UsageError(
            f"--data.sites {config.data.sites}: {config.run.dir} holds a run {kind} sites; {new_run_advice(config)}"
        )
    if begun and begun.is_protected != is_protected(config):
        change = "leave out --privacy.epsilon off" if begun.is_protected else f"to go on, {TURN_OFF}"
        kind = "a protected run" if begun.is_protected else "a run whose sites do not protect their rows"
        raise UsageError(f"{config.run.dir} holds {kind}; {change}; or {new_run_advice(config)}")
    typed = 0 if isinstance(config.data.seq_len, Auto) else config.data.seq_len
    if config.data.sites and begun and typed not in (0, begun.seq_len):
        raise UsageError(
            f"--data.seq_len {typed}: {config.run.dir} holds a run with sequences of {begun.seq_len:,} tokens; "
            f"leave it out, or {new_run_advice(config)}"
        )
    if config.data.sites and not begun and config.model.trained_vocabulary:
        raise UsageError(
            f"--model.preset {config.model.preset} does not work with --data.sites: its vocabulary would be learnt "
            "from one site's text; choose a preset with GPT-2's, such as nano, or a --model.init"
        )


async def lead_sites(config: ValidatorConfig, stop: Stop, observer: Observer, host: Host = _NO_HOST) -> bool:
    """Train with `--data.sites` until the run is over or `stop` is set; returns whether the run is over.

    `config`: after `with_sites`. Raises a FedGPT2Error with a one-line message if the run cannot start or go on.
    """
    device = prepare(config.device, config.run.threads)
    config = dataclasses.replace(config, device=str(device)) if config.device == "auto" else config
    addresses_of(config)
    check_names(with_profile(config))
    try:
        async with announced("loading the model", observer.waiting):
            typed = await until_stopped(stop, off_loop(with_size, config))
        config = await off_loop(resolve_for_run, typed)
        await off_loop(check_protectable, config)
        with device_errors(device):
            await off_loop(check_model, config, device)
            async with AsyncExitStack() as stack:
                naming = Naming()
                start = _Start(typed, stop, Both(observer, naming), naming.names, host, stack)
                return await start.train(config, device)
    except Stopped:
        observer.notice("stopped before the sites began to train")
        return False


@dataclass
class _Start:
    """One start of a run, in its stages. `typed`: the settings before they were resolved."""

    typed: ValidatorConfig
    stop: Stop
    observer: Observer
    names: Names  # of the sites, as `observer` has been told them
    host: Host
    stack: AsyncExitStack
    connections: AsyncExitStack = field(default_factory=AsyncExitStack)

    async def train(self, config: ValidatorConfig, device: torch.device) -> bool:
        await off_loop(terms_for, config, None)  # shows a list of answers that cannot be read, before any download
        corpus = await until_stopped(self.stop, self._open_corpus(config))
        config = dataclasses.replace(config, model=await fetch_base(config, corpus, self.stop, self.observer))
        await off_loop(check_protectable, config)  # the base may show further tokens that it has not learnt
        ctx, discovery, seats, trained = await self._connect(config, corpus, device)
        attempt = await off_loop(ctx.directory.ledger.attempt)
        own = frozenset(miner.hotkey for miner in ctx.collector.miners if miner.own and self.host.machine)
        terms = await off_loop(terms_for, ctx.config, trained.group)
        asker = Asker(ctx, self.observer, WaitNotices(seats, self.names, own), attempt, terms)
        group = await until_stopped(self.stop, Gathering(ctx, asker, seats, trained, self.observer, self.names).group())
        group = await self._adopt(ctx, group, trained, terms)
        seats.trained = seats.members if trained.rounds else frozenset()
        return await self._play(ctx, discovery, seats, asker, group)

    async def _open_corpus(self, config: ValidatorConfig) -> RemoteData:
        """Return the corpus before any site has spoken, and check the host's own data."""
        template = await off_loop(run_template, config)
        if self.host.machine:
            async with announced("reading the data set", self.observer.waiting) as progress:
                await off_loop(read_own, part_of(config.data, DataSource), template, progress)
            self.observer.announce(exposure(config.privacy))
        elif config.data.source != DataSource().source:
            self.observer.notice(f"nobody trains on {config.data.source}, because each site has data of its own")
        for line in await off_loop(change_notices, self.typed):
            self.observer.explain(line)
        tokenizer = await off_loop(run_tokenizer, config, NO_PAGES)
        begun = await off_loop(begun_manifest, config)
        manifest = manifest_for(config, tokenizer, template, await off_loop(first_length, config, begun), begun)
        check_sequence(config, manifest)
        return RemoteData(manifest, tokenizer)

    async def _connect(
        self, config: ValidatorConfig, corpus: RemoteData, device: torch.device
    ) -> tuple[RunContext, Discovery, Seats, Trained]:
        """Open the run, start the host's own site, and let the others in."""
        observer = self.observer
        machine = self.host.machine
        addresses = addresses_of(config)
        is_local = all(address.loopback for address in addresses)
        signer = Signer(await off_loop(open_hotkey, config.wallet, create=is_local, notice=observer.notice))
        config = await off_loop(with_port_of_links, dataclasses.replace(config, validator=self.typed.validator))
        say_addresses(config, addresses, signer, observer)

        opened = open_run_directory(config, corpus, template=corpus.manifest.template)
        directory = await self.stack.enter_async_context(entered_off_loop(opened))
        if machine:
            device = await self.stack.enter_async_context(machine.mining(config, signer.hotkey))
        else:
            observer.notice(await off_loop(check_machine, config, device, config.data.sites))
        is_new = not await off_loop(directory.ledger.checkpoints, 1)

        def build(config: ValidatorConfig, weights: FlatState | None) -> Training:
            if is_new and corpus.manifest.is_protected:
                weights = first_weights(config, corpus, config.terms.system, weights, device)
            return Training(config, device, weights)

        config, training, done, report = await load_run(
            config,
            corpus,
            directory,
            build=build,
            stop=self.stop,
            observer=observer,
        )
        groups = await off_loop(read_groups, directory.ledger, done)
        seats = seats_for(config.data, groups)
        recall_names(await off_loop(directory.ledger.names), observer)

        await self.stack.enter_async_context(self.connections)
        listening = open_listener(config, addresses, signer.hotkey, observer.notice)
        port = await self.connections.enter_async_context(listening)
        lease = training.contributions.receiving(directory.buffers.lease)
        connecting = connected_miners(config, port, signer, directory, lease, observer, ALONE, seats.why_refused)
        collector, discovery = await self.connections.enter_async_context(connecting)
        if port and (forwarding := forwarding_line(config, port.port)):
            observer.announce(forwarding)
        ctx = await off_loop(build_context, config, directory, training, corpus, signer, collector, report, self.stop)
        if machine:
            await until_stopped(self.stop, machine.started(collector.wait_for(machine.axon)))
        return ctx, discovery, seats, Trained(done, ctx.workload.tokens, groups[-1] if groups else None)

    async def _adopt(self, ctx: RunContext, group: Group, trained: Trained, terms: Terms) -> Group:
        """Fit the settings to the `group`, store both, and describe them."""
        corpus = ctx.corpus
        usual = ctx.config.optimizer
        is_new = group is not trained.group
        group = replace(group, terms=terms)
        if corpus.manifest.is_protected:
            ctx.config, group = await off_loop(with_schedule, with_length(ctx.config, corpus.manifest), group)
            self.observer.announce(protection_line(ctx.config, group))
        else:
            ctx.config = fit_to_group(ctx.config, self.typed, corpus, group)
            is_by_epochs = ctx.config.epochs and ctx.config.tokens != self.typed.tokens
            group = replace(group, length=ctx.config.tokens) if is_by_epochs else group
        await off_loop(store_group, ctx.directory.ledger, group)
        await off_loop(ctx.directory.adopt, ctx.config, stored_manifest(corpus.manifest, group))

        if self.host.machine:
            for line in await off_loop(self._note_own_data, ctx):
                self.observer.announce(line)  # the console keeps only a few notices
        lines = group_lines(ctx.config, group, corpus.manifest.seq_len)
        if is_new and trained.group and not group.schedule:
            lines.append(new_group_line(ctx.config, group, corpus.manifest.seq_len))
        for line in lines:
            self.observer.notice(line)
        if steps := steps_notice(usual, ctx.config.optimizer):
            self.observer.explain(steps)
        return group

    def _note_own_data(self, ctx: RunContext) -> list[str]:
        """Store how the host's own files are read, and return the report on them. Blocking."""
        data = part_of(ctx.config.data, DataSource)
        run = ctx.corpus.manifest
        reading = reading_of(read_own(data, run.template))
        lines: list[str] = []
        holds_out = data.held_out != OFF
        if not run.is_protected:  # or its own site reports on the rows
            with closing(open_own(data, run, ctx.corpus.tokenizer)) as own:
                lines = report_on(own)
                holds_out = bool(count_held_out(own, 1))
        files = OwnFiles(bool(reading.template), holds_out, reading.system, reading.variables)
        write_recipe(ctx.directory.path, replace(read_recipe(ctx.directory.path), own=files))
        return lines

    async def _play(self, ctx: RunContext, discovery: Discovery, seats: Seats, asker: Asker, group: Group) -> bool:
        """Run the rounds of the `group`, and end the run."""
        observer = self.observer
        last = await off_loop(lambda: next(ctx.directory.ledger.newest(), None))
        done = last.round if last else 0
        dealt = [each.dealt for each in last.sites] if last and last.sites and done > group.after else None
        sites = Sites(group, asker, Validation(ctx, asker, group), dealt or [0] * len(group.sites))
        if sites.validation.replaces_best and (kept := await off_loop(self.host.keep_best)):
            observer.announce(f"the best weights so far stay in {kept}")
        sizes = {site.hotkey: site.size.sequences for site in group.sites}
        addresses = addresses_of(ctx.config)
        await report_start(ctx, addresses, done, observer, self.host.machine, sites=sizes, phase=asker.phase)

        newsroom = SiteNewsroom(ctx, done, discovery, seats.members, asker, self.host.papers)
        told = Both(Both(Attendance(ctx, observer), _Seating(seats)), Both(observer, newsroom))
        rounds = SiteRounds(ctx, sites, told, last)
        recipients = SiteRecipients(
            ctx,
            observer,
            newsroom,
            switch=None,
            write_export=self.host.export,
            disconnect=self.connections.aclose,
            by_epochs=None,
            rounds=rounds,
            names=self.names,
        )
        return await rounds.run(recipients)


class _Seating(Observer):
    """Notes that the members have trained, so that a restart keeps their seats."""

    def __init__(self, seats: Seats) -> None:
        self._seats = seats

    def round_done(self, record: RoundRecord) -> None:
        del record
        self._seats.trained = self._seats.members
