"""Give simulated miners the times of stated speeds and links (`--emulate`), so that the planner can plan for them.

Nobody waits: the times in the records of the miners are calculated, so a seed still decides the result. All remote
miners share the validator's link equally, as if they all used it at the same time.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from msgspec import structs

from fedgpt2.config import Emulation
from fedgpt2.errors import NetworkError, Reason
from fedgpt2.network.link.blobs import Blob
from fedgpt2.network.link.interface import IssuedOrder, Lease, Link, ReceivedContribution, Traffic
from fedgpt2.protocol.messages import NO_WEIGHTS_YET, Envelope, Order
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.types import Digest, WorkId
from fedgpt2.validator.plan.forecast import shared_link

_BEHIND = 1e-4  # seconds by which a hostile miner is slower, so that an original comes before its copy
_LOOPBACK = 1e-9  # seconds per byte within the validator's machine
_MESSAGE_BYTES = 2000  # of a receipt or a contribution, with the headers of a round's requests


class _Answered(NamedTuple):
    order: Order
    announced: float
    ended: float  # when upload and download were complete


class Overtaking(NamedTuple):
    """An answer that leaves before the update of its round has arrived."""

    held: str  # digest of the weights that the miner has until then
    windows: int  # of its next order, which it still computes at these weights


class Timetable:
    """The times of all miners, in seconds since the orders of a round were sent."""

    def __init__(self, config: Emulation, seq_len: int, hotkeys: Sequence[str]) -> None:
        """Raises UsageError for malformed speeds."""
        self._config = config
        speeds = config.speeds_of(len(hotkeys))
        seconds = (seq_len * config.scale / speed if speed else 0.0 for speed in speeds)
        self._window = dict(zip(hotkeys, seconds, strict=True))
        self._step = config.step_tokens / config.scale / seq_len  # the windows that an optimizer step is worth
        self.host = hotkeys[0] if config.host else None
        self._last: dict[str, _Answered] = {}
        self._before: dict[str, _Answered] = {}
        self._down = self._up = 0.0  # seconds per byte
        self._held: dict[str, str] = {}  # digest of the weights that each miner has
        self._spent: dict[str, float] = {}  # seconds for which a newcomer has received weights

    def begin(self, miners: int) -> None:
        """Begin a round with so many miners."""
        self._before, self._last = self._last, {}
        down, up = shared_link(self._config, miners - (self.host is not None))
        self._down, self._up = down * self._config.scale, up * self._config.scale

    def head_start(self, order: Order) -> int:
        """Return how many windows the miner of `order` has computed ahead; without a speed, all that it can use."""
        named = self._named(order)
        if named is None:
            return 0
        most = min(named.n_windows, algorithm_of_order(order).most_ahead(order))
        if not self._window[order.receiver]:
            return most
        # only the order tells the miner how many it can use, and only the weights end its work
        ordered = self._lead(order)
        updated = ordered + self._receiving(order, self._needed(order))
        return max(self._begun(named, ordered), min(most, self._begun(named, updated)))

    def overtaking(self, order: Order) -> Overtaking | None:
        """Return how the answer to `order` overtakes the update; None if the miner has the update first."""
        answered = self._without_update(order)
        if answered is None:
            return None
        following = algorithm_of_order(order).following(order)
        seconds = self._receiving(order, self._needed(order)) - answered
        return Overtaking(self._held[order.receiver], self._begun(following, seconds) if following else 0)

    def _without_update(self, order: Order) -> float | None:
        """Return when the miner answers, if that is before the update arrives."""
        patience = algorithm_of_order(order).patience(order)
        if patience is None or self.head_start(order) != order.n_windows:
            return None
        answered = max(self._round_trip + patience, self._seconds(order, order.n_windows) - self._lead(order))
        return answered if answered < self._receiving(order, self._needed(order)) else None

    def _seconds(self, order: Order, windows: int) -> float:
        """Return the time for the first `windows` of an order, with their optimizer steps."""
        way = algorithm_of_order(order)
        steps = round(way.order_steps(order) * windows / order.n_windows) if way.takes_steps else 0
        return (windows + steps * self._step) * self._window[order.receiver]

    def _begun(self, named: Order, seconds: float) -> int:
        """Return the windows up to the end of the part that a miner is in after so many `seconds` of work ahead."""
        ends = algorithm_of_order(named).part_ends(named)
        return next((end for end in ends if self._seconds(named, end) >= seconds), named.n_windows)

    def still_receiving(self, order: Order, traffic: Traffic) -> bool:
        """Whether a newcomer needs further rounds for the weights. Streaming rounds do not wait for it."""
        hotkey = order.receiver
        if not (self._last and self._window[hotkey] and algorithm_of_order(order).continuous):
            return False
        seconds = max(each.ended for each in self._last.values())
        if (
            hotkey in self._last
            or self._receiving(order, self._needed(order)) - self._spent.get(hotkey, 0.0) <= seconds
        ):
            return False
        self._spent[hotkey] = self._spent.get(hotkey, 0.0) + seconds
        traffic.bytes_down = int(seconds / self._down * self._config.scale) if self._down else 0
        return True

    def record(self, issued: IssuedOrder, header: bytes, traffic: Traffic, *, hostile: bool) -> float:
        """Note an answer with this `header`, and return the seconds of computing it.

        With a speed, write its times to `traffic`, which has its bytes.
        """
        order, scale, window = issued.order, self._config.scale, self._window[issued.order.receiver]
        if window:
            traffic.bytes_down += round((len(issued.envelope.payload) + _MESSAGE_BYTES) / scale)
            traffic.bytes_up += round((len(header) + _MESSAGE_BYTES) / scale) - len(header)
            traffic.round_trip = self._round_trip
            receiving = self._receiving(order, traffic.bytes_down) - self._spent.pop(order.receiver, 0.0)
            traffic.sent = max(receiving, self._receiving(order, 0))
            finished = self._without_update(order) or self._computed(order, traffic.sent)
            traffic.described = finished + _BEHIND * hostile
            up = _LOOPBACK * scale if order.receiver == self.host else self._up
            traffic.received = traffic.described + self._round_trip + traffic.bytes_up * up
        self._last[order.receiver] = _Answered(order, traffic.described, max(traffic.sent, traffic.received))
        self._held[order.receiver] = order.parent
        return self._seconds(order, order.n_windows)

    def _computed(self, order: Order, arrival: float) -> float:
        """Return when a miner has computed an order whose weights arrive at this time."""
        early = self.head_start(order)
        free = max(arrival, self._seconds(order, early) - self._lead(order)) if early else arrival
        usable = early if early <= algorithm_of_order(order).most_ahead(order) else 0
        return free + self._seconds(order, order.n_windows) - self._seconds(order, usable)

    def _named(self, order: Order) -> Order | None:
        """Return what the miner's last order has named of this one."""
        earlier = self._before.get(order.receiver)
        named = earlier and algorithm_of_order(earlier.order).following(earlier.order)
        if not named or (named.round, named.assignment.slot) != (order.round, order.assignment.slot):
            return None
        return named if named.strategy == order.strategy else None

    def _lead(self, order: Order) -> float:
        """Return the seconds from the miner's last answer to this round's orders."""
        ended = max(each.ended for each in self._before.values())
        return ended - self._before[order.receiver].announced + self._config.pause

    def _needed(self, order: Order) -> int:
        return sum(ref.length for ref in order.needed_state(self._held.get(order.receiver)))

    def _receiving(self, order: Order, size: int) -> float:
        down = _LOOPBACK * self._config.scale if order.receiver == self.host else self._down
        return 3 * self._round_trip + size * down

    @property
    def _round_trip(self) -> float:
        return max(self._config.delay / 1000, _BEHIND)


class EmulatedLink:
    """A `Link` that enters each answer of another one in a `Timetable`."""

    def __init__(self, link: Link, timetable: Timetable, *, hostile: bool) -> None:
        self.miner = link.miner
        self._link = link
        self._timetable = timetable
        self._hostile = hostile

    async def offer(
        self, issued: IssuedOrder, blobs: Mapping[Digest, Blob], traffic: Traffic, lease: Lease
    ) -> ReceivedContribution:
        """See `Link`."""
        if self._timetable.still_receiving(issued.order, traffic):
            raise NetworkError(Reason.TIMED_OUT, NO_WEIGHTS_YET)
        received = await self._link.offer(issued, blobs, traffic, lease)
        seconds = self._timetable.record(issued, received.header, traffic, hostile=self._hostile)
        return replace(received, contribution=structs.replace(received.contribution, seconds=seconds))

    async def cancel(self, work_id: WorkId) -> None:
        """See `Link`."""
        await self._link.cancel(work_id)

    async def deliver(self, receipt: Envelope) -> None:
        """See `Link`."""
        await self._link.deliver(receipt)

    async def read_state(self, digest: str, start: int, length: int) -> bytes:
        """See `Link`. The upload takes none of the emulated time."""
        return await self._link.read_state(digest, start, length)
