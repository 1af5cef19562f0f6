"""What a follower can read, by the words `reads=…` in its requests, and how earlier versions get a run. No I/O."""

from collections.abc import Collection
from dataclasses import dataclass, replace

from msgspec import UNSET, structs

from fedgpt2.data.manifest import ANY_READER, Manifest
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.protocol.streaming import STREAMING

__all__ = [
    "DEALS",
    "KINDS",
    "LORA",
    "OUTER_STEPS",
    "SPLIT",
    "Readable",
    "can_follow",
    "keeping_epochs",
    "shared_record",
]

OUTER_STEPS = "outer_steps"  # `RoundDetails.outer_steps`
DEALS = "deals"  # data scheme 4: its manifest, `RoundRecord.deal`, orders with ranges, and masks
SPLIT = "split"  # `Manifest.split`
LORA = "lora"  # models with adapters, and the routes of their base
KINDS = "kinds"  # `RoundRecord.kind`


@dataclass
class Readable:
    """The last round that has used each of the `RoundFeatures`; -1 if none has."""

    streaming: int = -1
    deals: int = -1
    outer_steps: int = -1

    def first_checkpoint(self, reads: Collection[str]) -> int:
        """Return the first round from whose checkpoint a follower can go on, if it `reads` these words."""
        # a deal leaves nothing in the checkpoint of its own round
        first = {STREAMING: self.streaming + 1, OUTER_STEPS: self.outer_steps + 1, DEALS: self.deals}
        return max((number for word, number in first.items() if word not in reads), default=0)


def can_follow(reads: Collection[str], manifest: Manifest) -> bool:
    """Whether a follower can open the data set of a run. The version that added streaming also added scheme 3."""
    if DEALS in reads:
        return True
    released = manifest.released()
    return released is not None and (released.scheme < ANY_READER or STREAMING in reads)


def shared_record(record: RoundRecord, reads: Collection[str]) -> RoundRecord:
    """Return a record for the history, without the fields that a follower may refuse. It ranks the round again."""
    miners = []
    for miner in record.miners:
        work = miner.work and structs.replace(miner.work, total=UNSET, shortfall=UNSET)
        miners.append(structs.replace(miner, work=work, claimed_seconds=UNSET))
    # A late miner keeps its sequences only in a streaming round, so a follower that checks deals needs that plan too.
    plan = record.plan and structs.replace(record.plan, forecast=UNSET)
    deal = record.deal
    if DEALS not in reads:
        plan = plan and structs.replace(plan, streaming=UNSET)
        deal = UNSET
    kind = record.kind if KINDS in reads else UNSET
    return structs.replace(record, kind=kind, roster=UNSET, gain=UNSET, plan=plan, deal=deal, miners=tuple(miners))


def keeping_epochs(stated: Manifest, own: Manifest | None) -> Manifest:
    """Return the manifest with which to follow a leader; `own`: the one in this validator's run directory.

    A released validator that has taken over states only `Manifest.released`. The others keep data scheme 4, so that
    the epoch goes on when one of them leads again.
    """
    if own is None:
        return stated
    if own.shuffled:
        own = replace(own, max_slots=stated.max_slots, max_pages=stated.max_pages, span=stated.span)
    return own if own.released() == stated else stated
