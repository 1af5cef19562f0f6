"""Keep the list of connected miners, send them orders, collect their contributions, and deliver receipts.

An order asks a miner for a gradient, a contribution is the answer, and a receipt tells the miner the result of the
round. A link is a connection to one miner; an axon is a miner's address. Each order runs in its own task, and a failure
is stored as that order's result, so one failing miner does not stop the round.
"""

import asyncio
import math
import time
from collections.abc import Callable, Collection, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from fedgpt2.errors import Culprit, NetworkError, NoMinersError, PeerError, Reason, Refused
from fedgpt2.event_loop import cancel_all
from fedgpt2.network.link.blobs import Blob
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.contribution_checks import culprit
from fedgpt2.network.link.http_link import DialLink
from fedgpt2.network.link.interface import IssuedOrder, Link, OrderResult, Traffic
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.messages import NO_WEIGHTS_YET, Envelope
from fedgpt2.reporting.observe.formatting import some_of
from fedgpt2.reporting.observe.observer import Absence
from fedgpt2.reporting.observe.waiting import Phase
from fedgpt2.run.ledger.receipts import Outbox
from fedgpt2.types import Digest, Hotkey
from fedgpt2.validator.miners.downloads import Downloads
from fedgpt2.validator.miners.receipts import CalledOff, Courier, left_out_receipt
from fedgpt2.validator.miners.tenure import ALONE, Tenure
from fedgpt2.validator.miners.time_limit import Awaited, QuorumWait, WaitLimit

_LAST_WORD_SECONDS = 5.0  # for sites to hear why a run does not start
_CLOSING_SECONDS = 1.0  # longest time to deliver the remaining receipts when the program ends
_LOST = partial(NetworkError, Reason.UNREACHABLE, "the miner is no longer connected")
_RELEASED = partial(Refused, Reason.CANCELLED, "the miner has left", Culprit.NETWORK)


class _Absence(NamedTuple):
    """The state of an axon that has been tried, and has no link."""

    why: str
    is_running: bool = False  # whether a miner answers there, but cannot take part
    has_left: bool = False  # whether its miner will not come back soon
    hotkey: Hotkey | None = None  # of the miner that was there last


class Collector:
    """Sends orders over links, collects contributions, delivers receipts.

    `discovery` or a simulation calls `connect` for each miner it finds, and `disconnect` when the connection is lost.
    """

    def __init__(
        self,
        signer: Signer,
        outbox: Outbox,
        lease: Callable[[str, int], memoryview],
        notice: Callable[[str], None],
        *,
        wait_seconds: float = 0.0,
        deadlines: bool = True,
        tenure: Tenure = ALONE,
        needs_all: bool = False,
        attendance: Callable[[Collection[Hotkey]], None] | None = None,
    ) -> None:
        """`lease` returns a buffer for a contribution, given the buffer's name (`IssuedOrder.buffer`) and its size.

        `wait_seconds`: how long `present` waits for miners. `deadlines`: false for simulated miners, which compute
        one after the other; rounds then have no time limit. Receipts leave only while the `tenure` is valid.
        `needs_all`: whether the run waits for a miner that is gone, as it does for a site.
        `attendance`: gets the connected miners, now and whenever they change.
        """
        self.downloads = Downloads(self._withdraw)
        self._signer = signer
        self._outbox = outbox
        self._lease = lease
        self.notice = notice
        self._wait_seconds = wait_seconds
        self._deadlines = deadlines
        self._tenure = tenure
        self._goes_on = "" if needs_all else "; going on without it"
        self._axons: dict[str, Link | _Absence | None] = {}  # None: it has not been tried yet
        self._preparing: set[str] = set()  # axons for which a block of `preparing` is open, whatever their state
        self._changed = asyncio.Event()
        self._courier = Courier(signer, outbox, self.downloads, self._is_usable, self.spawn, self._changed.set, notice)
        self._tasks: set[asyncio.Task[None]] = set()
        self._error: BaseException | None = None  # raised by a background task
        self._offers: list[tuple[IssuedOrder, asyncio.Task[OrderResult], Traffic]] = []  # orders of the round under way
        self._attendance = attendance
        self._tell_attendance()

    async def close(self) -> None:
        """Wait at most a second for the delivery of receipts, then cancel every background task."""
        await self.downloads.cancel()
        with suppress(TimeoutError):
            async with asyncio.timeout(_CLOSING_SECONDS):
                while self._outbox and (self._courier.delivering or not self._all_known()):
                    await self._change()
        await cancel_all(list(self._tasks))

    def spawn(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        """Run `work` in the background until `close`, and return its task. If it fails, `present` raises its error."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._error = error
            self._changed.set()

    def expect(self, axon: str) -> None:
        """Note that `axon` will be tried; `present` waits for the result: `connect` or `disconnect`."""
        self._axons.setdefault(axon, None)

    def connect(self, link: Link) -> None:
        """Use `link` to reach its miner; replaces an earlier link to the same axon."""
        self._axons[link.miner.axon] = link
        self._changed.set()
        self._tell_attendance()
        self._courier.send(link)

    def _tell_attendance(self) -> None:
        if self._attendance:
            self._attendance(frozenset(miner.hotkey for miner in self.miners))

    def disconnect(self, axon: str, why: str, *, running: bool = False, quiet: bool = False) -> None:
        """Mark the miner at `axon` as unusable; writes a notice, unless the reason `why` is the same as before.

        `running`: the miner answers, but cannot take part. `quiet`: its absence is no news.
        """
        before = self._absent.get(axon)
        link = self._links.get(axon)
        hotkey = link.miner.hotkey if link else before.hotkey if before else None
        if not quiet and not (before and before.why == why):
            line = f"{axon}: {why}{self._goes_on}"
            self.notice(Absence(line, hotkey) if hotkey else line)
        self._axons[axon] = _Absence(why, is_running=running, has_left=bool(before and before.has_left), hotkey=hotkey)
        self._changed.set()
        if link:
            self._tell_attendance()

    @contextmanager
    def preparing(self, axon: str) -> Iterator[Callable[[], None]]:
        """Yield a function that marks a miner as busy with its base model, until the block ends.

        Rounds go on without it; but a run that has too few other miners does not give up meanwhile.
        """

        def mark() -> None:
            self._preparing.add(axon)
            self.disconnect(axon, "it is fetching the base model", running=True, quiet=True)

        try:
            yield mark
        finally:
            self._preparing.discard(axon)
            self._changed.set()

    def release(self, axon: str, why: str, *, quiet: bool = False) -> None:
        """Disconnect a miner that has left or was sent away. The round no longer waits for it, and it has no fault."""
        self.disconnect(axon, why, quiet=quiet)
        self._axons[axon] = _Absence(why, has_left=True, hotkey=self._absent[axon].hotkey)
        for issued, task, traffic in self._offers:
            if issued.miner.axon == axon and not task.done():
                traffic.away = _RELEASED()
                task.cancel()

    def forget(self, axon: str) -> None:
        """Stop using `axon`; writes a notice if its miner was connected. An order that it works on goes on."""
        was_connected = axon in self._links
        self._axons.pop(axon, None)
        self._changed.set()
        if was_connected:
            self.notice(f"{axon}: no longer listed{self._goes_on}")
            self._tell_attendance()

    @property
    def miners(self) -> list[ConnectedMiner]:
        """The connected miners, in the order in which `expect` or `connect` first got their axons."""
        return [link.miner for link in self._links.values()]

    def leaving(self) -> set[Hotkey]:
        """Return the connected miners that have said that they go once they have handed in their unsent steps."""
        return {link.miner.hotkey for link in self._links.values() if isinstance(link, DialLink) and link.is_leaving}

    @property
    def may_order(self) -> bool:
        """Whether this validator still leads its run."""
        return self._tenure.valid()

    @property
    def expected(self) -> int:
        """Number of all axons that this collector was told of, whether a miner answers there or not."""
        return len(self._axons)

    async def present(self, at_least: int) -> Sequence[ConnectedMiner]:
        """Wait until `at_least` miners are connected and every expected axon was tried; returns the connected miners.

        Raises NoMinersError, with the reason for each axon, if there are fewer after `wait_seconds`. Also raises the
        error of a failed background task.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(self._wait_seconds):
                while self._error is None and (len(self.miners) < at_least or not self._all_known()):
                    await self._change()
        while self._error is None and self._preparing and len(self.miners) < at_least:
            await self._change()
        if self._error is not None:
            raise self._error
        if len(self.miners) < at_least:
            self._tenure.give_way("too few miners answer")
            all_run = self._absent and all(each.is_running for each in self._absent.values())
            raise NoMinersError(f"{self._missing(at_least)}{'' if all_run else '; start miners first'}")
        return self.miners

    async def wait_for(self, axon: str) -> None:
        """Wait until the miner at `axon` is connected, but at most `wait_seconds`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(self._wait_seconds):
                while axon not in self._links:
                    await self._change()

    @property
    def _links(self) -> dict[str, Link]:
        return {axon: state for axon, state in self._axons.items() if state and not isinstance(state, _Absence)}

    @property
    def _absent(self) -> dict[str, _Absence]:
        return {axon: state for axon, state in self._axons.items() if isinstance(state, _Absence)}

    def _all_known(self) -> bool:
        return all(state is not None for state in self._axons.values())

    async def _change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    def _missing(self, at_least: int) -> str:
        whys = "; ".join(f"{axon}: {absence.why}" for axon, absence in sorted(self._absent.items()))
        there = len(self.miners)
        wanted = f"{there} of {at_least} miners" if there else "no miner"
        return f"{wanted} answered within {self._wait_seconds:g} s ({whys or 'none tried'})"

    async def collect(
        self,
        orders: Sequence[IssuedOrder],
        blobs: Mapping[Digest, Blob],
        limit: WaitLimit,
    ) -> list[OrderResult]:
        """Send all orders at once, and wait for contributions until `limit`; return one result per order.

        Transfers of `blobs` (the weights and the manifest) have ended when this returns, except for `downloads`.
        """
        await self.downloads.cancel(keep=set(limit.joining) - {issued.miner.hotkey for issued in orders})
        began = time.monotonic()
        traffic = [Traffic(began) for _ in orders]
        tasks = [
            asyncio.create_task(self._offer(issued, blobs, spent))
            for issued, spent in zip(orders, traffic, strict=True)
        ]
        self._offers = list(zip(orders, tasks, traffic, strict=True))
        awaited = [Awaited(issued.miner, task, spent) for issued, task, spent in self._offers]
        wait = QuorumWait(awaited, limit)
        results: dict[Hotkey, OrderResult] = {}
        try:
            await wait.end(timed=self._deadlines and math.isfinite(limit.deadline))
            for issued, each in zip(orders, awaited, strict=True):
                if wait.outlasts(each):
                    results[issued.miner.hotkey] = _still_downloading(issued, each.traffic)
                    self.downloads.keep(issued, each.task, each.traffic)
        finally:
            await cancel_all([each.task for each in awaited if each.miner.hotkey not in results])
            self._offers = []  # frees the contributions' buffers, to which the tasks refer
        for issued, task, spent in zip(orders, tasks, traffic, strict=True):
            if issued.miner.hotkey not in results:
                result = self._given_up(issued, spent, wait.reached) if task.cancelled() else task.result()
                results[issued.miner.hotkey] = result
        reasons = {result.failure.reason if result.failure else None for result in results.values()}
        if Reason.STALE_REQUEST in reasons and None not in reasons:
            self._tenure.give_way("the miners refuse this machine's clock")
        return [results[issued.miner.hotkey] for issued in orders]

    def phase(self) -> Phase | None:
        """Describe whom the round waits for, with the progress of transfers; None if no order is under way."""
        waiting = {issued.miner.axon: traffic for issued, task, traffic in self._offers if not task.done()}
        if not waiting:
            return None
        number = self._offers[0][0].order.round
        hotkeys = {issued.miner.axon: issued.miner.hotkey for issued, _, _ in self._offers}

        def phase(what: str, axons: Sequence[str], done: int = 0, whole: int = 0) -> Phase:
            named = {hotkeys[axon]: axon for axon in axons}
            return Phase(f"round {number}: {what} {some_of(axons)}", done, whole, number, named)

        # a miner that is gone holds up the round only if nobody else does
        present = [axon for axon, traffic in waiting.items() if not traffic.away]
        if queued := [axon for axon in present if waiting[axon].queued]:
            return phase("waiting for a turn at", queued)
        sending = [axon for axon in present if not waiting[axon].sent]
        if sending and all(waiting[axon].bytes_mirrored == 0 for axon in sending):
            return phase("uploading the weights to the mirror for", sending)
        awaited = sending or present or [*waiting]
        done, whole = (sum(waiting[axon].transfer()[i] for axon in awaited) for i in (0, 1))
        return phase("sending the weights to" if sending else "waiting for", awaited, done, whole)

    async def _offer(self, issued: IssuedOrder, blobs: Mapping[Digest, Blob], traffic: Traffic) -> OrderResult:
        """Send an order; if the miner cannot be reached, send it again when it has come back."""
        try:
            if (link := self._link(issued.miner)) is None:
                raise _RELEASED() if self._has_left(issued.miner.axon) else _LOST()
            received = await link.offer(issued, blobs, traffic, partial(self._lease, issued.buffer))
        except PeerError as failure:
            may_return = failure.reason in (Reason.UNREACHABLE, Reason.NO_BASE)
            if may_return and self._deadlines and self._link(issued.miner) is None:
                await self._await_return(issued.miner, traffic, failure)
                return await self._offer(issued, blobs, traffic)
            traffic.given_up = traffic.elapsed()
            failure.culprit = culprit(failure)
            answered = traffic.answered and failure.culprit is Culprit.MINER
            return OrderResult(issued, failure=failure, answered=answered, traffic=traffic)
        return OrderResult(issued, received, answered=True, traffic=traffic)

    async def _await_return(self, miner: ConnectedMiner, traffic: Traffic, failure: PeerError) -> None:
        """Wait until a lost miner is connected again. The round does not: it cancels this when the others are done."""
        traffic.away = failure
        while self._link(miner) is None:
            await self._change()
        traffic.away = None
        if not traffic.answered:
            traffic.sent = 0.0  # it may need the weights again

    def _has_left(self, axon: str) -> bool:
        """Whether the miner has taken leave, or is no longer wanted."""
        absence = self._absent.get(axon)
        return absence.has_left if absence else axon not in self._axons

    def _link(self, miner: ConnectedMiner) -> Link | None:
        state = self._axons.get(miner.axon)
        if state is None or isinstance(state, _Absence) or state.miner != miner:
            return None
        return state

    def _is_usable(self, link: Link) -> bool:
        return self._tenure.valid() and self._link(link.miner) is link

    def _given_up(self, issued: IssuedOrder, traffic: Traffic, enough: bool) -> OrderResult:
        if not traffic.answered:  # else it may be asked for again
            self._withdraw(issued)
        traffic.given_up = traffic.elapsed()
        return OrderResult(issued, failure=traffic.away or _why_given_up(enough, traffic), traffic=traffic)

    def _withdraw(self, issued: IssuedOrder) -> None:
        if (link := self._link(issued.miner)) is not None:
            self.spawn(_cancel(link, issued))

    def link_to(self, hotkey: Hotkey) -> Link | None:
        """Return the link to the miner with this hotkey; None if it is not connected."""
        return next((link for link in self._links.values() if link.miner.hotkey == hotkey), None)

    def has_order(self, hotkey: Hotkey) -> bool:
        """Whether an answer of this miner is awaited."""
        return bool(self._under_way(hotkey))

    def is_sending(self, hotkey: Hotkey) -> bool:
        """Whether this miner's order, or its weights, are still on their way."""
        return any(not each.sent for each in self._under_way(hotkey))

    def is_receiving(self, hotkey: Hotkey) -> bool:
        """Whether the body of this miner's answer is on its way, which takes no time in a simulation."""
        return self._deadlines and any(each.described and not each.received for each in self._under_way(hotkey))

    def _under_way(self, hotkey: Hotkey) -> list[Traffic]:
        return [traffic for issued, task, traffic in self._offers if issued.miner.hotkey == hotkey and not task.done()]

    def deliver(self) -> None:
        """Send waiting receipts to the connected miners, in the background; receipts for other miners stay queued."""
        self._courier.after_round(self._links.values())

    def tell(self, miner: ConnectedMiner, why: str, *, with_notice: bool = False) -> None:
        """Tell a miner why it gets no orders, in the background, if it can be reached.

        `with_notice`: tell the operator too.
        """
        if with_notice:
            self.notice(f"{miner.hotkey} gets no orders: {why}")
        if (link := self._link(miner)) is not None:
            self.spawn(_tell(link, left_out_receipt(self._signer, miner.hotkey, why)))

    async def refuse_run(self, why: str) -> None:
        """Tell the sites of other machines that the run does not take place, so that they end. Waits a few seconds."""
        links = {miner.hotkey: link for miner in self.miners if not miner.own and (link := self._link(miner))}
        told = (_tell(link, left_out_receipt(self._signer, hotkey, CalledOff(why))) for hotkey, link in links.items())
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(*told), _LAST_WORD_SECONDS)


async def _tell(link: Link, receipt: Envelope) -> None:
    with suppress(PeerError):  # the validator's operator has the same line
        await link.deliver(receipt)


async def _cancel(link: Link, issued: IssuedOrder) -> None:
    with suppress(PeerError):
        await link.cancel(issued.work_id)


def _still_downloading(issued: IssuedOrder, traffic: Traffic) -> OrderResult:
    """Return the result of an order whose download goes on, and with it the changes to `traffic`."""
    moved, whole = traffic.transfer()
    direct = max(0, min(moved, whole) - (traffic.bytes_mirrored or 0))
    so_far = replace(traffic, bytes_down=direct, given_up=traffic.elapsed())
    return OrderResult(issued, failure=_why_given_up(False, so_far), traffic=so_far)


def _why_given_up(enough: bool, traffic: Traffic) -> PeerError:
    """Return the failure of an order without an answer; `enough`: the wait ended because the quorum was reached."""
    if enough:
        return Refused(Reason.CANCELLED, "enough other miners have answered")
    if traffic.queued:
        return Refused(Reason.BUSY, "the order's turn did not come in time", Culprit.NETWORK)
    if not traffic.sent:
        return NetworkError(Reason.TIMED_OUT, NO_WEIGHTS_YET)
    return NetworkError(Reason.LATE, "no answer by the deadline", Culprit.NETWORK)  # nothing proves whose fault it is
