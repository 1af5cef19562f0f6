"""Send orders to sites until each has answered. There is no time limit; the host is told for whom the run waits."""

import asyncio
import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from fedgpt2.data.packing.best_fit import SequenceLengths
from fedgpt2.errors import PeerError, Reason
from fedgpt2.event_loop import cancel_all, off_loop
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.interface import OrderResult
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.sites import SiteRequest, Size, Terms
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.reporting.observe.waiting import Phase
from fedgpt2.types import Digest, Hotkey
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.miners.outage import attempt_after_refusal
from fedgpt2.validator.miners.time_limit import WaitLimit
from fedgpt2.validator.mode import store_attempt
from fedgpt2.validator.round_state import Clock
from fedgpt2.validator.sites.notices import WaitNotices, hold_up_line
from fedgpt2.validator.sites.orders import SiteOrders, T, Task, document_of
from fedgpt2.validator.startup import LoadedRun

RUN_LENGTHS = SequenceLengths(0, 0)  # of a site that has none of its own
POLL_SECONDS = 0.25  # between two looks at who is connected
_AWAY_SECONDS = 5.0  # after which an absence is news; a restarted validator's sites return within that time
_FIRST_PAUSE = 1.0  # seconds before a site that has failed is asked again; it doubles each time
_LONGEST_PAUSE = 30.0
_OF_THE_LINK = frozenset({Reason.UNREACHABLE, Reason.TIMED_OUT})  # the site may still have its answer
_PASSING = _OF_THE_LINK | {
    Reason.BUSY,
    Reason.CANCELLED,
    Reason.CUT_OFF,
    Reason.NO_BASE,
    Reason.STALE_ORDER,
    Reason.UNKNOWN_WORK,
}


class Asker:
    """Asks the sites of a run, for one thing at a time. Its calls may be cancelled at any await."""

    def __init__(
        self,
        run: LoadedRun,
        collector: Collector,
        signer: Signer,
        observer: Observer,
        notices: WaitNotices,
        terms: Terms,
    ) -> None:
        """Blocking."""
        self.attempt = run.directory.ledger.attempt()  # it rises whenever a site must work again on the same round
        self.terms = terms  # that every order states
        self.lengths: dict[Hotkey, SequenceLengths] = {}  # each site's own, as in `SiteRequest`
        self.collector = collector
        self.orders = SiteOrders(run.config, run.data, signer, run.directory.run_id)
        self.waited = 0.0  # seconds for which a site was away, until somebody takes them
        self.bytes_down: Counter[Hotkey] = Counter()  # of all orders, likewise
        self.bytes_up: Counter[Hotkey] = Counter()
        self._run = run
        self._observer = observer
        self._notices = notices
        self._number = 0
        self._missing: list[Hotkey] = []
        self._failed: set[Hotkey] = set()

    @property
    def holding_up(self) -> int:
        """How many sites keep the run from going on, because they are away or have failed."""
        return len({*self._missing, *self._failed})

    def seq_len(self, hotkey: Hotkey) -> int:
        """Return the length of a site's longest sequence."""
        return max(self.lengths.get(hotkey, RUN_LENGTHS)) or self.orders.seq_len

    def book(self, clock: Clock) -> None:
        """Take the wait for absent sites out of a round's time, where it would spoil the estimate of the time left."""
        clock.skip(self.waited)
        self.waited = 0.0

    def _complete(self, hotkey: Hotkey, task: Task) -> Task:
        seq_len, longest = self.lengths.get(hotkey, RUN_LENGTHS)
        return task._replace(request=replace(task.request, terms=self.terms, seq_len=seq_len, longest=longest))

    def phase(self) -> Phase | None:
        """Describe whom the run waits for: the sites that hold it up, or else those that are at work."""
        if self.holding_up:
            awaited = sorted({*self._missing, *self._failed})
            line = hold_up_line(self._number, self._missing, self._failed)
            named: dict[Hotkey, str] = {each: each for each in awaited}
            return Phase(line, round=self._number, awaited=named, advice=self._notices.way_on(awaited))
        return self.collector.phase()

    async def ask(self, number: int, tasks: Mapping[Hotkey, Task], read: Callable[[OrderResult], T]) -> dict[Hotkey, T]:
        """Return each site's answer to its task at the present weights, in the order of `tasks`.

        `number`: the round that the orders name.
        `read`: checks a result in a thread, and returns the answer; if it raises PeerError, the site is asked again.
        """
        answers: dict[Hotkey, T] = {}
        told: set[str] = set()
        pause = _FIRST_PAUSE
        self._number = number
        watching = asyncio.create_task(self._watch(tasks, lambda: tasks.keys() - answers.keys()))
        try:
            while pending := tasks.keys() - answers.keys():
                miners = [miner for miner in await self.collector.present(0) if miner.hotkey in pending]
                if not miners:
                    await asyncio.sleep(POLL_SECONDS)
                    continue
                failures: dict[ConnectedMiner, PeerError] = {}
                for result in await self._collect(number, miners, tasks):
                    try:
                        answers[result.issued.miner.hotkey] = await off_loop(read, result)
                    except PeerError as failure:
                        failures[result.issued.miner] = failure
                for hotkey in sorted(self._failed.intersection(answers)):
                    self._failed.remove(hotkey)
                    self._observer.announce(self._notices.recovered(hotkey))
                if failures:
                    await self._report(number, failures, tasks, told)
                    await self._before_retry(failures, pause)
                    pause = min(2 * pause, _LONGEST_PAUSE)
            self._note_missing([])
        finally:
            self._missing = []
            self._failed = set()
            await cancel_all([watching])
        return {hotkey: answers[hotkey] for hotkey in tasks}

    async def _collect(
        self, number: int, miners: Sequence[ConnectedMiner], tasks: Mapping[Hotkey, Task]
    ) -> list[OrderResult]:
        """Send orders to the `miners`. If one loses its connection, this waits until it is back, or takes leave."""
        snapshot = await off_loop(self._run.buffers.training.snapshot, miners)
        write = partial(self.orders.write, number, self.attempt, snapshot)
        orders = [await off_loop(write, miner, self._complete(miner.hotkey, tasks[miner.hotkey])) for miner in miners]
        blobs = {Digest(blob.ref.digest): blob for blob in (*snapshot.every_blob, *self.orders.documents)}
        results = await self.collector.collect(orders, blobs, WaitLimit(deadline=math.inf, quorum=len(orders)))
        for result in results:
            self.bytes_down[result.issued.miner.hotkey] += result.traffic.bytes_down
            self.bytes_up[result.issued.miner.hotkey] += result.traffic.bytes_up
        return results

    async def _report(
        self, number: int, failures: Mapping[ConnectedMiner, PeerError], tasks: Mapping[Hotkey, Task], told: set[str]
    ) -> None:
        """Tell the host of the failures that will not pass by themselves, unless these lines are among the `told`."""
        for miner, failure in failures.items():
            if failure.reason in _PASSING:
                continue
            self._failed.add(miner.hotkey)
            line = self._notices.failed(miner.hotkey, failure)
            task = tasks[miner.hotkey]
            if failure.reason is Reason.WRONG_MANIFEST and task.request.fingerprint:
                (result,) = await self._collect(number, [miner], {miner.hotkey: Task(task.slot, SiteRequest("size"))})
                with suppress(PeerError):  # the line then has the first failure
                    line = self._notices.changed(miner.hotkey, document_of(result, Size))
            if line not in told:
                told.add(line)
                self._observer.announce(line)

    async def _before_retry(self, failures: Mapping[ConnectedMiner, PeerError], pause: float) -> None:
        """Raise the attempt if a site must work again, and wait `pause` seconds, or until one has restarted."""
        collector = self.collector
        reasons = {failure.reason for failure in failures.values()}
        if reasons - _OF_THE_LINK:
            self.attempt = attempt_after_refusal(self.attempt) if Reason.STALE_ORDER in reasons else self.attempt + 1
            await store_attempt(self._run.directory, self.attempt)
        links = {miner.hotkey: collector.link_to(miner.hotkey) for miner in failures}
        end = time.monotonic() + pause
        while time.monotonic() < end:
            if any(collector.link_to(hotkey) is not link for hotkey, link in links.items()):
                return
            await asyncio.sleep(POLL_SECONDS)

    async def _watch(self, asked: Collection[Hotkey], pending: Callable[[], Collection[Hotkey]]) -> None:
        """Until cancelled, say once which sites stay away while one of the `pending` ones does.

        A site that has answered before it left is named too, because the next round would wait for it.
        """
        since: dict[Hotkey, float] = {}
        while True:
            await asyncio.sleep(POLL_SECONDS)
            now = time.monotonic()
            sites = sorted(self._notices.seats.members.union(asked))
            away = [hotkey for hotkey in sites if self.collector.link_to(hotkey) is None]
            if set(away).isdisjoint(pending()):
                away = []
            self.waited += POLL_SECONDS * bool(away or self._failed)
            since = {hotkey: since.get(hotkey, now) for hotkey in away}
            self._note_missing([hotkey for hotkey in away if now - since[hotkey] >= _AWAY_SECONDS])

    def _note_missing(self, missing: list[Hotkey]) -> None:
        """Store which sites stay away, and tell the host who has returned and who has gone."""
        for hotkey in self._missing:
            if hotkey not in missing and self.collector.link_to(hotkey) is not None:
                self._observer.announce(self._notices.returned(hotkey))
        if set(missing).difference(self._missing):
            self._observer.announce(self._notices.missing(missing))
        self._missing = missing
