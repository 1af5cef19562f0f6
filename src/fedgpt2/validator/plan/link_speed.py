"""How fast is a miner's link? Its last transfers tell. All times are those of the validator's clock.

A transfer takes some round trips, and some seconds for each byte. Only a complete transfer measures these. Buffers on
the way can take megabytes at once, so an unfinished download shows only that the link is no faster.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean, median_high
from typing import NamedTuple, TypeVar

from msgspec import UNSET, structs

from fedgpt2.errors import Reason
from fedgpt2.protocol.round_record import MinerRecord
from fedgpt2.types import Hotkey

T = TypeVar("T")

ROUND_TRIPS = 4  # of an exchange: the order, two for the update, one for the answer
_REMEMBERED_TRANSFERS = 9  # transfers in each direction
_MIN_BYTES = 1 << 14  # a transfer with fewer says nothing about the rate, unless its bytes take `_MIN_SECONDS`
_MIN_SECONDS = 0.1
_MAX_LATENCY_SHARE = 2 / 3  # of a download's time that the measured round trips are believed to take
_MIN_SHARE = 0.125  # of a transfer's time that counts for its bytes, whatever the round trips seem to take


class Download(NamedTuple):
    """A transfer to a miner, so far."""

    size: int  # bytes that have left the validator or the mirror
    seconds: float
    is_complete: bool


@dataclass(frozen=True)
class Link:
    """The measurements of a link, oldest first."""

    round_trips: tuple[float, ...] = ()  # seconds
    downs: tuple[float, ...] = ()  # seconds per byte to the miner
    ups: tuple[float, ...] = ()  # from the miner
    min_down: float | None = None  # by its last unfinished download, while none is complete
    sharers: tuple[int, ...] = ()  # miners that shared the validator's uplink during its last downloads
    extra_downs: tuple[int, ...] = ()  # bytes that came with an update: the order, a receipt, training data
    extra_ups: tuple[int, ...] = ()  # and with an answer, above all its work log

    @property
    def round_trip(self) -> float:
        """The seconds of a round trip: the shortest measured, because accepting an order takes time too."""
        return min(self.round_trips, default=0.0)

    @property
    def down(self) -> float | None:
        """The median seconds per byte to the miner, or a lower bound while no download has ended; None if unknown."""
        return median_high(self.downs) if self.downs else self.min_down

    @property
    def up(self) -> float | None:
        """Seconds per byte from the miner; None if not known."""
        return median_high(self.ups) if self.ups else None

    @property
    def most_sharers(self) -> int:
        """The most miners that shared the validator's uplink during one of the last downloads; at least 1."""
        return max(self.sharers, default=1)

    def after(self, miner: MinerRecord, update: int = 0, answer: int = 0, sharers: int = 1) -> "Link":
        """Return a copy that also holds the round trip and the transfer rates that were measured in one more round.

        `miner`: the miner's record of that round.
        `update`: the maximum bytes of the latest weight update; 0 if the miner needed more than that update.
        `answer`: the maximum bytes of the model fragment that the miner uploads in a streaming round; otherwise 0.
        `sharers`: the number of miners that used the validator's uplink.
        """
        if not miner.round_trip:
            return self
        link = self
        size = _received(miner, update)
        seconds = (miner.sent or miner.seconds) - miner.waited
        trip = miner.round_trip
        if update and size and miner.sent:
            extra = max(0, size - update)
            link = replace(link, extra_downs=_kept(self.extra_downs, extra))
            if (ROUND_TRIPS - 1) * trip > _MAX_LATENCY_SHARE * seconds:  # the order's own bytes have slowed its trip
                trip = max(0.0, trip - seconds * extra / size)
        is_catching_up = answer and not update  # its order then lists many updates
        if not (self.downs or self.ups):  # for its first order, a miner allocates memory, which may take seconds
            seconds -= trip if size >= _MIN_BYTES else 0.0
        elif not is_catching_up:
            link = replace(link, round_trips=_kept(self.round_trips, trip))
        if miner.sent or size >= _MIN_BYTES:  # with less, the miner may only have been slow to respond
            link = link.after_download(Download(size, seconds, is_complete=miner.sent is not None), sharers)
        if miner.committed is None:
            return link
        if answer and miner.admitted:
            link = replace(link, extra_ups=_kept(self.extra_ups, max(0, miner.bytes_up - answer)))
        up = _seconds_per_byte(miner.bytes_up, miner.seconds - miner.committed, link.round_trip)
        # In a duplex round the upload may end first, at an unknown time. Then it shows only that the link is no slower.
        ended_last = miner.sent is not None and miner.sent < miner.seconds
        if up is None or not (ended_last or self.up is None or up < self.up):
            return link
        return replace(link, ups=_kept(self.ups, up))

    def after_download(self, download: Download, sharers: int) -> "Link":
        """Return a copy that also holds the rate of a `download`; an unfinished one only bounds the rate.

        That bound counts as a measurement if it shows a slower link than the earlier ones, and else only without any.
        `sharers`: the number of miners that used the validator's uplink meanwhile.
        """
        down = _seconds_per_byte(download.size, download.seconds, (ROUND_TRIPS - 1) * self.round_trip)
        if down is None:
            return self
        link = replace(self, sharers=_kept(self.sharers, sharers))
        if download.is_complete or (self.downs and down > median_high(self.downs)):
            return replace(link, downs=_kept(self.downs, down), min_down=None)
        return self if self.downs else replace(link, min_down=down)


def with_even_shares(miners: Sequence[MinerRecord]) -> list[MinerRecord]:
    """Return the miners' records of a round, with the bytes of each unfinished download replaced by their mean.

    These downloads compete for the validator's uplink, and TCP may give one ten times as much as another. That says
    nothing about the miners' links. One that is really slow shows when the other downloads have ended.
    """
    unfinished = {
        miner.hotkey: miner.bytes_down
        for miner in miners
        if miner.reason == Reason.TIMED_OUT and miner.sent is None and miner.bytes_down >= _MIN_BYTES
    }
    mean = sum(unfinished.values()) // max(1, len(unfinished))
    return [structs.replace(miner, bytes_down=mean) if miner.hotkey in unfinished else miner for miner in miners]


def with_even_rates(downloads: Mapping[Hotkey, Download]) -> dict[Hotkey, Download]:
    """Return the complete downloads unchanged, and the unfinished ones with their sizes set by their mean rate.

    Unfinished downloads compete for the validator's uplink, so their differences say nothing about the miners' links.
    An unfinished download of less than 16 KiB is dropped.
    """
    unfinished = {key: each for key, each in downloads.items() if not each.is_complete and each.size >= _MIN_BYTES}
    rate = fmean([each.size / each.seconds for each in unfinished.values()] or [0.0])
    complete = {key: each for key, each in downloads.items() if each.is_complete}
    return complete | {key: each._replace(size=int(rate * each.seconds)) for key, each in unfinished.items()}


def _received(miner: MinerRecord, update: int) -> int:
    """Return the bytes that a miner downloaded in a round; 0 if it only waited for an upload to the mirror.

    `update`: the bytes of the round's weight update. They are returned for a miner that seems to have read it from
    the mirror's public folder (`ext.mirror`), because such a miner does not report its bytes from there.
    """
    if miner.bytes_mirrored is UNSET:  # it was given no URLs
        mirrored = miner.sent is not None and miner.bytes_down < update / 8
        return update if mirrored else miner.bytes_down
    if not miner.bytes_mirrored:  # it has waited for an upload that failed or is still under way
        return 0
    return miner.bytes_down + miner.bytes_mirrored


def _seconds_per_byte(size: int, seconds: float, latency: float) -> float | None:
    """Return the seconds per byte of a transfer, without its `latency` in seconds; None if it is too small to tell."""
    if size <= 0 or seconds <= 0.0 or (size < _MIN_BYTES and seconds - latency < _MIN_SECONDS):
        return None
    return max(seconds - latency, _MIN_SHARE * seconds) / size


def _kept(known: tuple[T, ...], new: T) -> tuple[T, ...]:
    return (*known, new)[-_REMEMBERED_TRANSFERS:]
