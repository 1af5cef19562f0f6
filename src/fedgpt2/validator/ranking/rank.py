"""A line of the ranking table, and shares of the payout; the same for every rule."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum

import msgspec

from fedgpt2.protocol.round_record import MinerRanking, MinerRecord, Work
from fedgpt2.types import Hotkey

U16_MAX = 65535
_UNRATED = (25.0, 25 / 3)  # rating and sigma under a rule without ratings; receipts and JSON must have numbers


class Verdict(StrEnum):
    """The ranking's verdict on what a miner sent in a round."""

    OWN = "own"  # admitted
    FAULT = "fault"  # refused or missing by the miner's own fault
    UNHEARD = "unheard"  # missing because the connection or the validator failed


@dataclass(frozen=True)
class Rank:
    """A line of the table, as `fedgpt2 ranking --json` prints it. The comments are for the rule `verified`."""

    rank: int  # 1 is the best
    hotkey: Hotkey
    rating: float  # `verified`, in percent
    sigma: float  # standard error of the rating
    ordinal: float  # `low`, in percent
    score: float  # unpaid credit and last payout, in tokens; at least 0
    weight: float  # share of the payout
    weight_u16: int  # `weight` as an integer up to 65535, as blockchains expect it
    reliability: float  # share of the recent answers without a fault of the miner
    share: float  # 1 if audits find any work, otherwise 0
    presence: float  # share of the recent rounds with an admitted contribution
    tier: str  # "shadow" before a stranger's first audit, then "paid", even if the weight is 0
    clean_rounds: int  # rounds with an admitted contribution
    rounds: int  # rounds in which the miner had an order
    refusals: int  # rounds in which its contribution was refused or missing by its own fault
    trusted: float = 1.0  # share of `tokens` that the audits confirm
    unpaid: str | None = None  # why the weight is 0
    tokens: int | None = None  # from here on only under the rule `verified`; see `Work`
    verified: float | None = None
    low: float | None = None
    high: float | None = None
    total: int | None = None
    shortfall: str | None = None
    credit: int | None = None  # tokens that are not paid out yet
    at_stake: int | None = None  # tokens that depend on an open check
    payout: float | None = None  # tokens in the last payout
    proof: str | None = None  # of its last order: "full", or "weaker" if it could not be checked exactly

    @property
    def work(self) -> Work | None:
        """The miner's recent tokens and the share that audits confirm; None under another rule than `verified`."""
        if self.tokens is None or self.verified is None or self.low is None or self.high is None:
            return None
        return Work(
            tokens=self.tokens,
            verified=self.verified,
            low=self.low,
            high=self.high,
            paid=self.trusted,
            total=msgspec.UNSET if self.total is None else self.total,
            shortfall=self.shortfall or msgspec.UNSET,
        )


def lines_by_score(scores: Mapping[Hotkey, float]) -> list[Rank]:
    """Return a ranking table in which each miner's pay is proportional to its score, best first.

    Miners with equal scores keep their order. The other fields are neutral; a rule sets those that it knows with
    `dataclasses.replace`. Raises ValueError for a score that is negative or not finite.
    """
    ordered = sorted(scores, key=lambda hotkey: -scores[hotkey])
    shares = pay_shares([scores[hotkey] for hotkey in ordered])
    rating, sigma = _UNRATED
    return [
        Rank(
            rank=place,
            hotkey=hotkey,
            rating=rating,
            sigma=sigma,
            ordinal=0.0,
            score=float(scores[hotkey]),
            weight=share,
            weight_u16=weight,
            reliability=1.0,
            share=1.0,
            presence=1.0,
            tier="paid",
            clean_rounds=0,
            rounds=0,
            refusals=0,
            unpaid=None if share else "its score is 0",
        )
        for place, (hotkey, share, weight) in enumerate(zip(ordered, shares, to_u16(shares), strict=True), 1)
    ]


def pay_shares(pays: Sequence[float]) -> list[float]:
    """Compute shares of the payout with sum 1; all 0 if nobody is paid.

    Raises ValueError for negative, NaN or infinite pay.
    """
    if not all(math.isfinite(each) and each >= 0.0 for each in pays):
        raise ValueError(f"pay must be finite and not negative, got {list(pays)}")
    largest = max(pays, default=0.0)
    if largest == 0.0:
        return [0.0] * len(pays)
    total = math.fsum(each / largest for each in pays)
    return [each / largest / total for each in pays]


def to_u16(shares: Sequence[float]) -> list[int]:
    """Scale the shares in proportion to rounded integers, of which the largest is 65535; all 0 if all shares are.

    bittensor's `set_weights` computes the same values (but leaves out zeros, and fails if all are 0).
    """
    largest = max(shares, default=0.0)
    return [round(share / largest * U16_MAX) if largest > 0.0 else 0 for share in shares]


def _verdict(miner: MinerRecord) -> Verdict:
    """Return OWN for an admitted contribution, FAULT if the miner is to blame for its failure, and else UNHEARD."""
    if miner.admitted:
        return Verdict.OWN
    return Verdict.FAULT if miner.at_fault else Verdict.UNHEARD


def placed(miner: MinerRecord, line: Rank, score: float | None, ranking: MinerRanking) -> MinerRecord:
    """Return a miner's record of a round with the results of the ranking filled in.

    `line`: its line of the table after the round, with rank, rating and pay.
    `score`: of its contribution to this round.
    `ranking`: the details for its receipt.
    """
    return msgspec.structs.replace(
        miner,
        rank=line.rank,
        score=score,
        rating=line.rating,
        sigma=line.sigma,
        pay=line.weight,
        unpaid=line.unpaid,
        verdict=_verdict(miner).value,
        ranking=ranking,
        work=line.work,
        sentence=msgspec.UNSET,  # a follower ranks its leader's record again
    )


def by_place(lines: Sequence[Rank]) -> list[Rank]:
    """Sort the lines of a ranking by their verified tokens since round 1; where these are equal, the rank decides."""
    return sorted(lines, key=lambda line: (-(line.total or 0), line.rank))
