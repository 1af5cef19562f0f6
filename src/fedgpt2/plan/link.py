"""What the last transfers tell about a miner's link. All times are those of the validator's clock.

A transfer takes some round trips, and some seconds for each byte. The round trip is the time in which the miner accepts
an order. A transfer that the round did not wait for counts as far as it came.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median_high

from msgspec import UNSET, structs

from fedgpt2.errors import Reason
from fedgpt2.protocol.round_record import MinerRecord

__all__ = ["ROUND_TRIPS", "Link", "with_even_shares"]

ROUND_TRIPS = 4  # of an exchange: the order, two for the update, one for the answer

_REMEMBERED = 9  # transfers in each direction
_LEAST_BYTES = 1 << 14  # the time of a shorter transfer says nothing about the rate
_LEAST_SHARE = 0.125  # of a transfer's time that counts for its bytes, whatever the round trips seem to take


@dataclass(frozen=True)
class Link:
    """The measurements of a link, oldest first."""

    round_trips: tuple[float, ...] = ()  # seconds
    downs: tuple[float, ...] = ()  # seconds per byte to the miner
    ups: tuple[float, ...] = ()  # from the miner

    @property
    def round_trip(self) -> float:
        """Seconds; the least counts, because a miner also needs time to accept an order."""
        return min(self.round_trips, default=0.0)

    @property
    def down(self) -> float | None:
        """Seconds per byte to the miner; None if not known."""
        return median_high(self.downs) if self.downs else None

    @property
    def up(self) -> float | None:
        """Seconds per byte from the miner; None if not known."""
        return median_high(self.ups) if self.ups else None

    def after(self, miner: MinerRecord, update: int = 0) -> "Link":
        """Return the link with one more order. `update`: most bytes of the update, if the miner needed only that."""
        if not miner.round_trip:
            return self
        # for its first order, a miner allocates memory, which may take seconds
        trips = (*self.round_trips, miner.round_trip)[-_REMEMBERED:] if self.downs or self.ups else ()
        trip = min(trips, default=0.0)
        receiving = (miner.sent or miner.seconds) - miner.waited - miner.round_trip
        downs = _with(self.downs, _received(miner, update), receiving, 2 * trip)
        if miner.committed is None:
            return Link(trips, downs, self.ups)
        ups = _with(self.ups, miner.bytes_up, miner.seconds - miner.committed, trip)
        # In a duplex round the upload may end first, at an unknown time. Then it shows only a least rate.
        ended_last = miner.sent is not None and miner.sent < miner.seconds
        is_faster = self.up is not None and ups[-1] < self.up
        return Link(trips, downs, ups if ended_last or is_faster else self.ups)


def with_even_shares(miners: Sequence[MinerRecord]) -> list[MinerRecord]:
    """Return the records of a round, in which all downloads that outlasted it have their mean number of bytes.

    They compete for the validator's uplink, and TCP may give one of them ten times as much as another. That says
    nothing about the miners' links. One that is really slow shows when the other downloads have ended.
    """
    unfinished = {
        miner.hotkey: miner.bytes_down
        for miner in miners
        if miner.reason == Reason.TIMED_OUT and miner.sent is None and miner.bytes_down >= _LEAST_BYTES
    }
    mean = sum(unfinished.values()) // max(1, len(unfinished))
    return [structs.replace(miner, bytes_down=mean) if miner.hotkey in unfinished else miner for miner in miners]


def _received(miner: MinerRecord, update: int) -> int:
    """Return the bytes that the miner got from the validator and the mirror; 0 if they say nothing about its link."""
    if miner.bytes_mirrored is UNSET:  # released miners use a mirror without reporting it
        mirrored = miner.sent is not None and miner.bytes_down < update / 8
        return update if mirrored else miner.bytes_down
    if not miner.bytes_mirrored:  # it has waited for an upload that failed or is still under way
        return 0
    return miner.bytes_down + miner.bytes_mirrored


def _with(known: tuple[float, ...], size: int, seconds: float, latency: float) -> tuple[float, ...]:
    if size < _LEAST_BYTES or seconds <= 0.0:
        return known
    return (*known, max(seconds - latency, _LEAST_SHARE * seconds) / size)[-_REMEMBERED:]
