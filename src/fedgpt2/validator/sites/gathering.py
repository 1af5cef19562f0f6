"""Form the group of a run's sites at its start: wait for them, and ask for the lengths and sizes of their data.

A resumed run goes on with its group and asks nothing, unless the host's flags confirm a change.
"""

import asyncio
import dataclasses
import math
import re
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from msgspec import UNSET, structs

from fedgpt2.data.dataset import RemoteData
from fedgpt2.data.packing.best_fit import SequenceLengths
from fedgpt2.data.preparation.user_files import READER
from fedgpt2.data.sites.terms import RunTerms
from fedgpt2.errors import UsageError
from fedgpt2.event_loop import cancel_all, off_loop
from fedgpt2.network.link.interface import OrderResult
from fedgpt2.protocol.sites import Confirmation, Count, Lengths, SiteRequest, Size
from fedgpt2.reporting.observe.miner_names import Names
from fedgpt2.reporting.observe.observer import Observer, Waiting
from fedgpt2.run.ledger.site_groups import Group, Site, read_groups
from fedgpt2.setting_fields import Auto
from fedgpt2.training.privacy.accounting import cost_of, count_noise
from fedgpt2.types import Hotkey
from fedgpt2.validator.sites.asking import POLL_SECONDS, RUN_LENGTHS, Asker
from fedgpt2.validator.sites.notices import vacancy_line
from fedgpt2.validator.sites.orders import SiteOrders, Task, document_of
from fedgpt2.validator.sites.seats import Seats
from fedgpt2.validator.sites.shared_noise import confirmations
from fedgpt2.validator.sites.terms import check_counts, with_members
from fedgpt2.validator.startup import LoadedRun

_RECOUNT_DEVIATIONS = 8  # by which two noised counts of the same units do not differ
_RECOUNT_SHARE = 0.25  # each count takes some budget, and so lowers the next by half a percent


class Trained(NamedTuple):
    """Where a run stands at its start."""

    rounds: int
    tokens: int
    group: Group | None  # that has trained last; None for a new run


def shared_length(lengths: Collection[Lengths], context: int) -> int:
    """Return the longest sequence length that a site needs, as far as all devices and the model's `context` hold it."""
    needed = max(each.usual or each.needed for each in lengths)
    return min(needed, context, *(each.longest for each in lengths))


def long_length(lengths: Lengths, seq_len: int, context: int) -> int:
    """Return the `SiteRequest.longest` of a site whose other sequences have `seq_len` tokens."""
    longest = min(lengths.needed, lengths.longest, context)
    return longest if lengths.usual and longest > seq_len else 0


def regrouped(
    trained: Trained,
    sizes: Mapping[Hotkey, Size],
    seq_len: int,
    epochs: float,
    lengths: Mapping[Hotkey, SequenceLengths],
) -> Group:
    """Return the group of the sites with these `sizes`; that which has `trained`, if they are the same.

    `epochs`: the setting. Those that earlier groups have completed count, but a new group has the last one before it.
    `lengths`: see `Asker`.
    """
    earlier = trained.group
    known = {site.hotkey: site for site in earlier.sites} if earlier else {}

    def site_with(hotkey: Hotkey, size: Size) -> Site:
        former = known.get(hotkey)
        if former and former.size == size:
            return former
        # Another reader may have changed its data, and then its rows need not keep their sides.
        is_unknown = former is not None and (former.reader != READER or former.is_split_unknown)
        own = lengths.get(hotkey, RUN_LENGTHS)._asdict()
        return Site(hotkey=hotkey, size=size, joined=trained.rounds, reader=READER, is_split_unknown=is_unknown, **own)

    sites = [site_with(hotkey, size) for hotkey, size in sizes.items()]
    sites.sort(key=lambda site: (site.size.sequences, site.size.targets, site.hotkey))
    if earlier is None:
        return Group(sites=tuple(sites))
    if set(sites) == set(earlier.sites):
        return earlier
    completed = earlier.epochs + (trained.tokens - earlier.tokens) // (earlier.sequences * seq_len)
    completed = min(completed, max(0, math.ceil(epochs) - 1))
    return structs.replace(
        earlier, sites=tuple(sites), after=trained.rounds, tokens=trained.tokens, epochs=completed, cooling=None
    )


def _as_size(count: Count) -> Size:
    rows = count.rows
    return Size(
        fingerprint="0" * 64,
        sequences=rows,
        targets=rows,
        answers=rows,
        held_out=0,
        conversations=count.conversations,
        persons=count.persons or UNSET,
    )


@dataclasses.dataclass
class Gathering:
    """The start of a run's sites. It leaves the `asker` with the orders for the data that it finds."""

    run: LoadedRun
    asker: Asker
    seats: Seats
    trained: Trained
    observer: Observer
    names: Names

    async def group(self) -> tuple[Group, RemoteData]:
        """Return the group that trains from now on with its data, and close the seats. It may be cancelled."""
        earlier = self.trained.group.sites if self.trained.group else ()
        sizes = {site.hotkey: site.size for site in earlier if site.hotkey in self.seats.members}
        self.asker.lengths = {site.hotkey: SequenceLengths(site.seq_len, site.longest) for site in earlier}
        confirmed = await self._confirmations()
        if len(sizes) < self.seats.count or self._unused_codes(sizes):
            declared = await self._declared()
            sizes = declared | {hotkey: size for hotkey, size in sizes.items() if not self._accepts(declared[hotkey])}
        for code in self._unused_codes(sizes):
            self.observer.notice(f"--data.accept {code} changes nothing, because no site has such data now")
        self.seats.members = frozenset(sizes)
        self.asker.terms = with_members(self.asker.terms, sizes, self.names)
        seq_len = self.asker.orders.seq_len
        group = regrouped(self.trained, sizes, seq_len, self.run.config.epochs, self.asker.lengths)
        if not self.trained.group:
            group = structs.replace(group, has_fixed_length=not self._is_length_open, confirmations=confirmed)
        return group, self._use(seq_len, group.sequences)

    async def _confirmations(self) -> tuple[Confirmation, ...]:
        """Return those of a new run's members, if they share their noise. Until then, none spends anything."""
        run, asker = self.run, self.asker
        if self.trained.group or asker.terms.hostile is None:
            return ()
        terms = RunTerms(run.config.model.shape, run.data.manifest, asker.terms, run.data.tokenizer)
        agreement = terms.agreement(run.directory.run_id, asker.orders.signer.hotkey)
        confirmed = await confirmations(asker, agreement, self.observer, self.names)
        asker.waited = 0.0  # which is no part of round 1
        return confirmed

    def _accepts(self, size: Size) -> bool:
        return size.fingerprint.startswith(self.run.config.data.accept)

    def _unused_codes(self, sizes: Mapping[Hotkey, Size]) -> list[str]:
        fingerprints = [size.fingerprint for size in sizes.values()]
        return [code for code in self.run.config.data.accept if not any(each.startswith(code) for each in fingerprints)]

    async def _declared(self) -> dict[Hotkey, Size]:
        """Return the sizes of a full house. Until then, another site may take the seat of a newcomer that has left."""
        while True:
            sites = await self._full_house()
            asking = asyncio.create_task(self._ask(sites))
            try:
                while not asking.done() and self._seated() <= set(sites):
                    await asyncio.wait([asking], timeout=POLL_SECONDS)
                if self._seated() <= set(sites):
                    return asking.result()
            finally:
                await cancel_all([asking])

    def _seated(self) -> set[Hotkey]:
        return {*self.seats.members, *(miner.hotkey for miner in self.asker.collector.miners)}

    async def _full_house(self) -> list[Hotkey]:
        """Wait until every seat has a site, and tell those that are there."""
        collector = self.asker.collector
        told: set[Hotkey] | None = None
        while True:
            miners = await collector.present(0)
            seated = self._seated()
            if len(seated) >= self.seats.count:
                return sorted(seated)
            if seated != told:
                told = seated
                line = vacancy_line(self.seats.count - len(seated), self.seats.count)
                self.observer.waiting(Waiting(line, is_held_up=True))
                for miner in miners:
                    collector.tell(miner, line)
            await asyncio.sleep(POLL_SECONDS)

    async def _ask(self, sites: Sequence[Hotkey]) -> dict[Hotkey, Size]:
        config = self.run.config
        number = self.trained.rounds + 1
        self.observer.waiting("the sites are reading their data")
        self.asker.terms = with_members(self.asker.terms, sites, self.names)
        if self.run.data.manifest.is_protected:
            return await self._ask_protected(sites)
        if self.trained.group and not self.trained.group.has_fixed_length:
            await self._lengthen(sites, self.trained.group)
        elif self._is_length_open and not self.trained.group:
            self._use(config.data.seq_len or config.model.shape.window)
            self.asker.lengths = {}
            tasks = {hotkey: Task(slot, SiteRequest("lengths")) for slot, hotkey in enumerate(sites)}
            lengths = await self.asker.ask(number, tasks, partial(document_of, kind=Lengths))
            context = config.model.shape.block_size
            seq_len = shared_length(lengths.values(), context)
            self._use(seq_len)
            for hotkey, own in lengths.items():
                self.asker.lengths[hotkey] = SequenceLengths(0, long_length(own, seq_len, context))
        tasks = {hotkey: Task(slot, SiteRequest("size")) for slot, hotkey in enumerate(sites)}
        return await self.asker.ask(number, tasks, self._size)

    @property
    def _is_length_open(self) -> bool:
        seq_len = self.run.config.data.seq_len
        return isinstance(seq_len, Auto) or not seq_len

    async def _lengthen(self, sites: Sequence[Hotkey], earlier: Group) -> None:
        """Give each newcomer whose rows the run's sequences would cut lengths of its own."""
        members = {site.hotkey for site in earlier.sites}
        self.asker.lengths = {hotkey: length for hotkey, length in self.asker.lengths.items() if hotkey in members}
        tasks = {each: Task(slot, SiteRequest("lengths")) for slot, each in enumerate(sites) if each not in members}
        answers = await self.asker.ask(self.trained.rounds + 1, tasks, partial(document_of, kind=Lengths))
        shared, context = self.asker.orders.seq_len, self.run.config.model.shape.block_size
        for hotkey, lengths in answers.items():
            own = max(shared, shared_length([lengths], context))
            self.asker.lengths[hotkey] = SequenceLengths(own if own > shared else 0, long_length(lengths, own, context))

    async def _ask_protected(self, sites: Sequence[Hotkey]) -> dict[Hotkey, Size]:
        """Ask for the noised counts. Raises UsageError, with which the sites end too, if they have too few."""
        tasks = {hotkey: Task(slot, SiteRequest("size")) for slot, hotkey in enumerate(sites)}
        counts = await self.asker.ask(self.trained.rounds + 1, tasks, partial(document_of, kind=Count))
        sizes = {hotkey: _as_size(count) for hotkey, count in counts.items()}
        if not self.trained.group and (ordered := await off_loop(self._as_ordered, sizes)):
            return ordered
        try:
            await off_loop(check_counts, counts, self.asker.terms, self.names, has_begun=bool(self.trained.group))
        except UsageError as error:
            cause = re.split(r"[;:] ", str(error))[0]  # without the advice to the host
            await self.asker.collector.refuse_run(cause)
            raise
        return sizes

    def _as_ordered(self, sizes: Mapping[Hotkey, Size]) -> dict[Hotkey, Size] | None:
        """Return the sizes with which an earlier start has ordered round 1, if any site may have answered. Blocking.

        Such a site keeps that schedule. A site that has restarted before its answer counts anew, with other noise.
        """
        terms = self.asker.terms
        group = next(iter(read_groups(self.run.directory.ledger, 1)), None)
        if not (group and group.terms) or with_members(group.terms, sizes, self.names) != terms:
            return None
        ordered = {site.hotkey: site.size for site in group.sites}
        if ordered.keys() != sizes.keys():
            return None
        pairs = [(size.sequences, ordered[hotkey].sequences) for hotkey, size in sizes.items()]
        by_noise = 1 + _RECOUNT_DEVIATIONS * count_noise(cost_of(terms.epsilon or 0.0))
        is_same_data = all(math.isclose(*pair, rel_tol=_RECOUNT_SHARE, abs_tol=by_noise) for pair in pairs)
        return ordered if is_same_data or any(now == before for now, before in pairs) else None

    def _size(self, result: OrderResult) -> Size:
        size = document_of(result, Size)
        size.check(self.asker.seq_len(result.issued.miner.hotkey))
        return size

    def _use(self, seq_len: int, sequences: int = 0) -> RemoteData:
        run = self.run
        data = RemoteData(dataclasses.replace(run.data.manifest, seq_len=int(seq_len)), run.data.tokenizer, sequences)
        self.asker.orders = SiteOrders(run.config, data, self.asker.orders.signer, run.directory.run_id)
        return data
