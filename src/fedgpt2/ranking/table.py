"""The ranking table, a pure function of the round records.

`advance` adds one round to the table, by the rule that the round names. A live run and `fedgpt2 ranking --replay` both
call it, so they get the same table. The order of the miners in a record does not matter.
"""

import hashlib
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

import msgspec

from fedgpt2.config import Ranking
from fedgpt2.errors import UsageError
from fedgpt2.protocol.round_record import MinerRanking, MinerRecord, RoundRecord
from fedgpt2.ranking.places.audits import MEMORY, authenticity, update_audits
from fedgpt2.ranking.places.outcomes import Credit, MinerOutcome, Verdict, common_failure, round_outcomes
from fedgpt2.ranking.places.standing import (
    INITIAL,
    Rating,
    Standing,
    contribution_shares,
    places,
    update_conduct,
    update_contributions,
    update_ratings,
)
from fedgpt2.ranking.rank import Rank, pay_shares, placed, to_u16
from fedgpt2.ranking.verified.accounts import Account, add_round
from fedgpt2.ranking.verified.lines import verified_ranks, with_work
from fedgpt2.types import Hotkey, Trust

__all__ = [
    "REVISION",
    "VERIFIED",
    "Rank",
    "Table",
    "advance",
    "check_ranking",
    "distrusted",
    "draw_sample",
    "encode_ranks",
    "ranks",
    "restore",
    "trust_in",
]

VERIFIED = "verified"
_RULES = (VERIFIED, "contribution", "off")
REVISION = 8  # version of the ranking code; raise it if a change ranks the same evidence and settings differently

_DIGITS = 9  # decimals of a score that count in the order of miners; later ones depend on the mathematics library
_TRUSTED = 0.5  # a miner with less authenticity gets no credit for a gradient if a trusted miner sent nearly the same


@dataclass(frozen=True)
class Table:
    """The standings after `round` of all miners that were ever asked for a gradient."""

    round: int = 0
    standings: Mapping[Hotkey, Standing] = field(default_factory=dict)
    rule: Ranking = field(default_factory=Ranking)  # the ranking settings of `round`
    revision: int = REVISION  # of the code that ranked `round`
    accounts: Mapping[Hotkey, Account] = field(default_factory=dict)  # instead of `standings` under the rule `verified`


def check_ranking(rule: Ranking) -> None:
    """Raise UsageError for an unknown ranking rule."""
    if rule.rule not in _RULES:
        raise UsageError(f"--ranking.rule {rule.rule}: no such rule; one of {', '.join(_RULES)}")


def advance(table: Table, record: RoundRecord) -> tuple[Table, RoundRecord]:
    """Return the table after one more round, and the record with the ranking of its miners filled in.

    Raises ValueError if the round is not later than the table's.
    """
    if record.round <= table.round:
        raise ValueError(f"round {record.round} after round {table.round}")
    if record.evidence.rule.rule == VERIFIED:
        after = Table(record.round, table.standings, record.evidence.rule, accounts=add_round(table.accounts, record))
        return after, with_work(record, ranks(after), table.accounts)
    return _advance_places(table, record)


def _advance_places(table: Table, record: RoundRecord) -> tuple[Table, RoundRecord]:
    """Do steps R4 to R10 of studies/places.md; `validator.scoring` has measured the evidence in the record."""
    rule = record.evidence.rule
    gradient_norm = record.evidence.products.gradient_norm if record.evidence.products else 0.0

    # R4-R5  credit and verdict; of near-identical gradients, one from a miner with good audits gets the credit
    outcomes = round_outcomes(record, distrusted(table, [miner.hotkey for miner in record.miners]))
    effects = {hotkey: outcome.effect for hotkey, outcome in outcomes.items() if outcome.effect is not None}
    standings = update_conduct(table.standings, outcomes, rule.memory, common_failure=common_failure(record))

    # R6  contribution share
    standings |= update_contributions(standings, outcomes, gradient_norm, rule.memory)
    shares = contribution_shares({hotkey: standings[hotkey].contribution.value(0.0) for hotkey in effects})

    # R7  audits
    standings |= update_audits(standings, outcomes, record.evidence.audits)
    trusted = authenticity({hotkey: standings[hotkey] for hotkey in effects})
    standings |= {hotkey: replace(standings[hotkey], trusted=part) for hotkey, part in trusted.items()}

    # R8  round score
    scores = {hotkey: effect * (shares[hotkey] * trusted[hotkey]) for hotkey, effect in effects.items()}

    # R9  places and rating
    reached = places(scores, [hotkey for hotkey, outcome in outcomes.items() if outcome.last])
    standings |= update_ratings(standings, reached, rule.tau)

    # R10  pay, computed by `ranks`
    after = Table(record.round, standings, rule, accounts=table.accounts)
    return after, _ranked(record, table, after, outcomes, scores, reached)


def restore(table: Table, record: RoundRecord) -> Table:
    """Return the table after a round whose verdicts, ratings and authenticity are taken as they were recorded.

    This is for rounds that another revision has ranked: its miners were told these results, and paid by them.
    """
    rule, products = record.evidence.rule, record.evidence.products
    if rule.rule == VERIFIED:
        return replace(advance(table, record)[0], revision=record.evidence.revision)
    outcomes = {miner.hotkey: _recorded_outcome(miner) for miner in record.miners}
    standings = update_conduct(table.standings, outcomes, rule.memory, common_failure=common_failure(record))
    standings |= update_contributions(standings, outcomes, products.gradient_norm if products else 0.0, rule.memory)
    standings |= update_audits(standings, outcomes, record.evidence.audits)
    for miner in record.miners:
        if miner.ranking and miner.rating is not None and miner.sigma is not None:
            rating = Rating(miner.rating, miner.sigma)
            standings[miner.hotkey] = replace(standings[miner.hotkey], rating=rating, trusted=miner.ranking.trusted)
    return Table(record.round, standings, rule, record.evidence.revision, table.accounts)


def _recorded_outcome(miner: MinerRecord) -> MinerOutcome:
    verdict, parts = Verdict(miner.verdict or Verdict.UNHEARD), miner.ranking
    if parts is None or parts.raw is None or parts.added is None or parts.own is None:
        return MinerOutcome(verdict)
    return MinerOutcome(verdict, Credit(parts.raw, parts.added, parts.own), parts.keeper)


def distrusted(table: Table, miners: Iterable[Hotkey]) -> set[Hotkey]:
    """Return those of the `miners` of a round whose audits were bad."""
    if table.rule.rule == VERIFIED:
        return {hotkey for hotkey, trust in trust_in(table, miners).items() if not trust.share}
    known = {hotkey: table.standings.get(hotkey, Standing()) for hotkey in miners}
    return {hotkey for hotkey, part in authenticity(known).items() if part < _TRUSTED}


def trust_in(table: Table, miners: Iterable[Hotkey]) -> dict[Hotkey, Trust]:
    """Return how far a round under the rule `verified` relies on each of its `miners`."""
    return {hotkey: table.accounts.get(hotkey, Account()).trust for hotkey in miners}


def _ranked(
    record: RoundRecord,
    before: Table,
    after: Table,
    outcomes: Mapping[Hotkey, MinerOutcome],
    scores: Mapping[Hotkey, float],
    reached: Mapping[Hotkey, int],
) -> RoundRecord:
    """Return the record with each miner's scores, place, rating and pay."""
    lines, miners = {line.hotkey: line for line in ranks(after)}, []
    for miner in record.miners:
        hotkey, line, outcome = miner.hotkey, lines[miner.hotkey], outcomes[miner.hotkey]
        rating, now = before.standings.get(hotkey, Standing()).rating, after.standings[hotkey]
        ranking = MinerRanking(
            keeper=outcome.keeper,
            raw=outcome.credit.raw if outcome.credit else None,
            added=outcome.credit.added if outcome.credit else None,
            own=outcome.credit.residual_fraction if outcome.credit else None,
            proven=now.contribution.value(None),
            grounded=now.audits.value(None),
            place=reached.get(hotkey),
            compared=len(reached),
            rating_before=rating.mu,
            sigma_before=rating.sigma,
            reliability=line.reliability,
            share=line.share,
            trusted=line.trusted,
        )
        miners.append(placed(miner, line, scores.get(hotkey), outcome.verdict, ranking))
    return msgspec.structs.replace(record, miners=tuple(miners))


def ranks(table: Table) -> list[Rank]:
    """Return the lines of the table, best score first. `_tie_break` orders miners with equal scores."""
    if table.rule.rule == VERIFIED:
        return verified_ranks(table.accounts, table.rule, table.round)
    ordered = sorted(table.standings.items(), key=lambda item: (-round(item[1].score, _DIGITS), *_tie_break(*item)))
    shares = pay_shares([standing.pay(table.rule) for _, standing in ordered])
    return [
        Rank(
            rank=place,
            hotkey=hotkey,
            rating=standing.rating.mu,
            sigma=standing.rating.sigma,
            ordinal=standing.rating.ordinal,
            score=standing.score,
            weight=share,
            weight_u16=weight,
            reliability=standing.reliability.value(1.0),
            share=standing.share.value(1.0),
            presence=standing.presence.value(0.0),
            tier="paid" if standing.clean >= table.rule.clean_rounds else "shadow",
            clean_rounds=standing.clean,
            rounds=standing.orders,
            refusals=standing.refusals,
            trusted=standing.trusted,
            unpaid=standing.unpaid(table.rule),
        )
        for place, ((hotkey, standing), share, weight) in enumerate(
            zip(ordered, shares, to_u16(shares), strict=True), 1
        )
    ]


def encode_ranks(table: Table) -> str:
    """Return the lines of the table as JSON, as the ledger stores them."""
    return msgspec.json.encode(ranks(table)).decode()


def _tie_break(hotkey: Hotkey, standing: Standing) -> tuple[bool, bool, float, Hotkey]:
    """Return the sort key for equal scores: the miner's group, then its rating minus 3 sigma, then its hotkey.

    Groups, best first: compared miners; those never compared; those with mostly faults, copies, replays, failed audits.
    """
    sound = standing.reliability.value(1.0) * standing.share.value(1.0) * standing.trusted
    return sound < 0.5, standing.rating == INITIAL, -round(standing.rating.ordinal, _DIGITS), hotkey


def draw_sample(table: Table, admitted: Iterable[Hotkey], n: int, seed: bytes) -> tuple[Hotkey, ...]:
    """Draw `n` of the admitted miners for an audit, without replacement; returns them sorted by hotkey.

    A miner is drawn with weight w = variance of its rating / (1 / MEMORY + a); a grows from 0 to 1 with the number of
    its audits. So at equal variance, a miner never audited is nine times as likely as one with many audits. The `n`
    miners with the largest u^(1/w) are drawn; u, from 0 to 1, is computed from SHA-256 of `seed` and the hotkey
    (Efraimidis and Spirakis, "Weighted random sampling with a reservoir", 2006).
    `seed` must be secret until all answers are in.
    """
    keys = []
    for hotkey in admitted:
        standing = table.standings.get(hotkey, Standing())
        weight = standing.rating.sigma**2 / (1.0 / MEMORY + standing.audits.weight)
        drawn = int.from_bytes(hashlib.sha256(seed + hotkey.encode()).digest()[:8], "big")
        keys.append((math.log((drawn + 1) / 2**64) / weight, hotkey))
    return tuple(sorted(hotkey for _, hotkey in sorted(keys, reverse=True)[:n]))
