"""The start of a run with sites: it has no data, until it has gathered the sites."""

import asyncio
import dataclasses
from collections.abc import Callable, Collection, Sequence
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise

from msgspec import structs

from fedgpt2.config import DataSource, ValidatorConfig, path_of
from fedgpt2.data.dataset import DataSet, RemoteData
from fedgpt2.data.reading_rules import reading_of
from fedgpt2.data.sites.own_data import (
    count_held_out,
    exposure,
    open_own,
    read_own,
    report_on,
    sealed_reading,
    split_rule,
)
from fedgpt2.data.sites.sealed_file import HELD_OUT, write_sealed
from fedgpt2.data.sites.terms import RunTerms
from fedgpt2.data.sources import keep_records
from fedgpt2.event_loop import Stop, cancel_all, off_loop, until_stopped
from fedgpt2.model.device.selection import resolve
from fedgpt2.model.flat_state import FlatState
from fedgpt2.protocol.messages import Info
from fedgpt2.protocol.sites import Terms
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.reporting.observe.view import Status
from fedgpt2.reporting.observe.waiting import announced, report_progress
from fedgpt2.run.directory import RunDirectory, begun_manifest
from fedgpt2.run.ledger.site_groups import Group, read_groups, store_group
from fedgpt2.run.migration.rows import data_as_read
from fedgpt2.run.recipe import read_recipe
from fedgpt2.run.recipe_file import KEPT_ROWS, OwnFiles, write_recipe
from fedgpt2.run.settings import new_run_advice
from fedgpt2.setting_fields import part_of
from fedgpt2.types import Hotkey
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.initial_weights import fetch_base
from fedgpt2.validator.leader_end import LeaderRecipients
from fedgpt2.validator.leader_start import Leadership, LeaderStart
from fedgpt2.validator.machine_requirements import check_machine, check_model
from fedgpt2.validator.miner_knowledge import read_rounds
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.miners.connections import CheckSeat
from fedgpt2.validator.mode import Mode, OwnMachine
from fedgpt2.validator.run_summary import recall_names
from fedgpt2.validator.settings_from_data import steps_notice, with_length
from fedgpt2.validator.sites.asking import Asker
from fedgpt2.validator.sites.gathering import Gathering, Trained
from fedgpt2.validator.sites.initial_model import InitialModel
from fedgpt2.validator.sites.leader_role import Sites
from fedgpt2.validator.sites.manifest import first_data, stored_manifest
from fedgpt2.validator.sites.news import SiteNewsroom
from fedgpt2.validator.sites.notices import WaitNotices, group_lines, new_group_line
from fedgpt2.validator.sites.rounds import SiteRecipients, SiteRounds
from fedgpt2.validator.sites.run_length import fit_to_group
from fedgpt2.validator.sites.seats import Seats, seats_for
from fedgpt2.validator.sites.terms import (
    check_protectable,
    first_weights,
    offer_of,
    protection_lines,
    terms_for,
    with_schedule,
)
from fedgpt2.validator.sites.validation_loss import Validation
from fedgpt2.validator.startup import LoadedRun
from fedgpt2.validator.step.training_state import Training

_PROBE_SECONDS = 10.0


@dataclass(kw_only=True)
class SitesStart(LeaderStart):
    """The `Start` of a run with sites. Its settings and its data follow from what they declare."""

    seats: Seats = field(init=False)
    initial: InitialModel = field(init=False)
    asker: Asker = field(init=False)
    group: Group = field(init=False)
    _terms: Terms = field(init=False)
    _data: DataSet = field(init=False)  # before any site has spoken

    @classmethod
    async def open_data(
        cls, config: ValidatorConfig, stop: Stop, observer: Observer, leadership: Leadership
    ) -> DataSet:
        """Return the data before any site has spoken, and check the host's own files."""
        await off_loop(check_protectable, config)
        await off_loop(check_model, config, resolve(config.device))
        terms = await off_loop(
            terms_for, config, None
        )  # shows a list of answers that cannot be read, before any download
        data = await until_stopped(stop, off_loop(first_data, config))
        if leadership.machine:
            async with announced("reading the data set", observer.waiting) as progress:
                reading: Callable[[], object]
                if data.manifest.is_protected:
                    run = RunTerms(config.model.shape, data.manifest, terms, data.tokenizer)
                    reading = partial(leadership.machine.review, run, is_new=not await off_loop(begun_manifest, config))
                else:
                    reading = partial(read_own, await off_loop(_own_data, config), data.manifest.template, progress)
                await until_stopped(stop, off_loop(reading))
            observer.announce(exposure(config.privacy, config.data, config.terms.most_hostile))
        elif config.data.source != DataSource().source:
            observer.notice(f"nobody trains on {config.data.source}, because each site has data of its own")
        return data

    async def fit(self, config: ValidatorConfig, data: DataSet) -> ValidatorConfig:
        """See `LeaderStart`."""
        self._data = data
        config = dataclasses.replace(config, model=await fetch_base(config, data, self.stop, self.observer))
        await off_loop(check_protectable, config)  # the base may show further tokens that it has not learnt
        return config

    async def prepare(self, config: ValidatorConfig, directory: RunDirectory, stack: AsyncExitStack) -> None:
        """Start the host's own site, if it has one."""
        if machine := self.leadership.machine:
            self.device = await stack.enter_async_context(machine.mining(config, self.signer.hotkey))
        else:
            self.observer.explain(await off_loop(check_machine, config, self.device, config.data.sites))

    def build(self, config: ValidatorConfig, directory: RunDirectory, weights: FlatState | None) -> Training:
        """See `Start`."""
        if self._data.manifest.is_protected and not directory.ledger.checkpoints(1):
            weights = first_weights(config, self._data, config.terms.system, weights, self.device)
        return super().build(config, directory, weights)

    async def connect(self, run: LoadedRun, stack: AsyncExitStack, seats: CheckSeat | None = None) -> Collector:
        """Let in the members of the run's group, and newcomers while there is room."""
        ledger = run.directory.ledger
        groups = await off_loop(read_groups, ledger, run.done)
        self._terms = await off_loop(terms_for, run.config, groups[-1] if groups else None)
        self.seats = seats_for(run.config.data, groups)
        members = {Hotkey(hotkey): name for hotkey, name in self._terms.members}
        if members:
            self.seats = replace(self.seats, members=frozenset(members), is_fixed=True)
        agreed = RunTerms(run.config.model.shape, run.data.manifest, self._terms, run.data.tokenizer)
        self.offer = await off_loop(offer_of, agreed, run.directory.run_id, self.seats.count, self.signer)
        self.observer.announce(f"the run's terms have the code {agreed.code}")
        recall_names(members | await off_loop(ledger.names), self.observer)
        is_site = bool(self.leadership.machine)
        self.initial = await off_loop(InitialModel.of, run.config, run.directory.path, is_site=is_site)
        return await super().connect(run, stack, self._why_refused)

    def _why_refused(self, info: Info, connected: Collection[Hotkey]) -> str | None:
        return self.initial.why_refused(info.hotkey) or self.seats.why_refused(info, connected)

    async def gather(self, run: LoadedRun, collector: Collector) -> LoadedRun:
        """Wait for the sites, and ask for the sizes of their data."""
        observer = self.observer
        names = self.view.names
        await self.initial.check(run.config.data.sites, observer)
        if machine := self.leadership.machine:
            await machine.started(collector.wait_for(machine.axon))
        collector.spawn(self._probe_while_waiting())
        trained = await off_loop(_trained, run)
        own = frozenset(miner.hotkey for miner in collector.miners if miner.own and machine)
        terms = self._terms
        notices = WaitNotices(self.seats, names, own, terms.hostile or 0, new_run_advice(run.config))
        self.asker = await off_loop(Asker, run, collector, self.signer, observer, notices, terms)
        group, data = await self._group_of(Gathering(run, self.asker, self.seats, trained, observer, names))
        self.seats.trained = self.seats.members if trained.rounds else frozenset()

        usual = run.config.optimizer
        is_new = trained.group and group is not trained.group
        config, self.group = await off_loop(self._fitted, run.config, data, structs.replace(group, terms=terms))
        run = run._replace(config=config, data=data)
        await off_loop(store_group, run.directory.ledger, self.group)
        await off_loop(run.directory.adopt, config, stored_manifest(data.manifest, self.group))

        for line in protection_lines(config, self.group) if self.group.schedule else ():
            observer.announce(line)
        for line in await off_loop(self._note_own_data, run, machine, own) if machine else ():
            observer.announce(line)  # the console keeps only a few notices
        for line in group_lines(config, self.group, data.manifest.seq_len):
            observer.notice(line)
        if is_new and not self.group.schedule:
            observer.notice(new_group_line(config, self.group, data.manifest.seq_len))
        if steps := steps_notice(usual, config.optimizer):
            observer.detail(steps)
        return run

    async def _probe_while_waiting(self) -> None:
        """Until cancelled, find the sites that are gone while the run waits for another, so that screens name all."""
        while True:
            await asyncio.sleep(_PROBE_SECONDS)
            if self.view.status is Status.WAITING:
                await self.discovery.probe_idle()

    async def _group_of(self, gathering: Gathering) -> tuple[Group, RemoteData]:
        """Return the result of the `gathering`, and meanwhile say which sites hold it up."""
        asker = self.asker
        say = self.observer.waiting
        telling = asyncio.create_task(
            report_progress(lambda: asker.phase() if asker.holding_up else None, say, lambda _line: say(""))
        )
        try:
            return await gathering.group()
        finally:
            await cancel_all([telling])

    async def rounds(self, ctx: RunContext, done: int, kind: type[Mode]) -> tuple[Mode, LeaderRecipients]:
        """See `LeaderStart`. Sites have a mode of their own."""
        observer = self.observer
        group = self.group
        leadership = self.leadership
        last = await off_loop(lambda: next(ctx.directory.ledger.newest(), None))
        dealt = [each.dealt for each in last.sites] if last and last.sites and done > group.after else None
        validation = Validation(
            self.asker,
            group,
            buffers=ctx.buffers,
            ledger=ctx.directory.ledger,
            seq_len=ctx.corpus.manifest.seq_len,
            wanted=ctx.config.run.eval_windows,
        )
        sites = Sites(group, self.asker, validation, dealt or [0] * len(group.sites))
        keep_best = leadership.keep_best if sites.validation.replaces_best else None
        if keep_best and (kept := await off_loop(keep_best, ctx.directory.path)):
            observer.announce(f"the best weights so far stay in {kept}")
        sizes = {site.hotkey: site.size.sequences for site in group.sites}
        groups = await off_loop(read_groups, ctx.directory.ledger, done + 1)
        offset = _epoch_offset(groups, ctx.corpus.manifest.seq_len)
        await self._report(ctx, done, self.asker.phase, sizes, offset)

        newsroom = SiteNewsroom(ctx, self.view, self.discovery, self.seats.members, self.asker, leadership.papers)
        mode = SiteRounds(ctx, observer, sites, self.seats)
        disconnect = self.connections.aclose
        return mode, SiteRecipients(ctx, observer, newsroom, mode, leadership.export, disconnect, None, self.view.names)

    def _fitted(self, config: ValidatorConfig, data: DataSet, group: Group) -> tuple[ValidatorConfig, Group]:
        """Return the settings and the group with the length that follows from the sites' sizes. Blocking."""
        if data.manifest.is_protected:
            return with_schedule(with_length(config, data.manifest), group)
        config = fit_to_group(config, self.typed, data, group)
        is_by_epochs = config.epochs and config.tokens != self.typed.tokens
        return config, structs.replace(group, length=config.tokens) if is_by_epochs else group

    def _note_own_data(self, run: LoadedRun, machine: OwnMachine, hotkeys: Collection[Hotkey]) -> list[str]:
        """Store how the host's own files are read, and return the report on them. Blocking. `hotkeys`: of its site."""
        path = run.directory.path
        longest = max((site.longest for site in self.group.sites if site.hotkey in hotkeys), default=0)
        manifest = replace(run.data.manifest, longest=longest)
        lines: list[str] = []
        if not manifest.is_protected:  # or its own site reports on the rows
            data = _own_data(run.config)
            reading = reading_of(read_own(data, manifest.template))
            with closing(open_own(data, manifest, run.data.tokenizer)) as own:
                lines = report_on(own)
                holds_out = bool(count_held_out(own, 1))
            keep_records(read_own(data, manifest.template, split=split_rule(manifest)), path / KEPT_ROWS)
        elif not run.done and (sealed := machine.sealed(run.directory.run_id)):
            reading = sealed_reading(sealed, manifest.template)
            held_out = replace(sealed, units=sealed.side(held_out=True))
            holds_out = bool(held_out.units)
            write_sealed(path / KEPT_ROWS / HELD_OUT, held_out)  # the whole set is deleted at the end of the run
        else:
            return lines
        recipe = read_recipe(path)
        knows_split = not run.done or bool(recipe.own and recipe.own.knows_split) or _has_same_data(run, hotkeys)
        files = OwnFiles(bool(reading.template), holds_out, reading.system, reading.variables, knows_split)
        write_recipe(path, structs.replace(recipe, own=files))
        return lines


def _own_data(config: ValidatorConfig) -> DataSource:
    """Return the settings by which the host's own site reads its data. Blocking."""
    return data_as_read(part_of(config.data, DataSource), path_of("--run.dir", config.run.dir))


def _has_same_data(run: LoadedRun, hotkeys: Collection[Hotkey]) -> bool:
    """Whether these sites of a run without protection have always declared the same data. Blocking."""
    groups = read_groups(run.directory.ledger, run.done + 1)
    declared = {site.size.fingerprint for group in groups for site in group.sites if site.hotkey in hotkeys}
    return len(declared) == 1


def _epoch_offset(groups: Sequence[Group], seq_len: int) -> float:
    """Return `RunStart.epoch_offset` for a run whose last group is the present one."""
    earlier = sum((after.tokens - group.tokens) / group.sequences for group, after in pairwise(groups))
    return (earlier - groups[-1].tokens / groups[-1].sequences) / seq_len


def _trained(run: LoadedRun) -> Trained:
    """Read where a run stands. Blocking."""
    groups = read_groups(run.directory.ledger, run.done)
    with closing(run.directory.ledger.reader()) as ledger:
        tokens = read_rounds(run.config, ledger).workload.tokens
    return Trained(run.done, tokens, groups[-1] if groups else None)
