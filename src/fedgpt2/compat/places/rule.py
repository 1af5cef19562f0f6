"""The rule `contribution`: how a round changes the standings, and the lines that follow from them."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

import msgspec

from fedgpt2.compat.places.audits import authenticity, update_audits
from fedgpt2.compat.places.outcomes import Credit, MinerOutcome, common_failure, round_outcomes
from fedgpt2.compat.places.standing import (
    INITIAL,
    Rating,
    Standing,
    contribution_shares,
    places,
    update_conduct,
    update_contributions,
    update_ratings,
)
from fedgpt2.compat.places.text import history_text, table_text
from fedgpt2.config import Ranking
from fedgpt2.protocol.round_record import MinerRanking, MinerRecord, RoundRecord
from fedgpt2.types import Hotkey
from fedgpt2.validator.ranking.rank import Rank, Verdict, pay_shares, placed, to_u16
from fedgpt2.validator.ranking.rule import RankingRule

__all__ = ["PLACES", "Places"]

Standings = Mapping[Hotkey, Standing]

_DIGITS = 9  # decimals of a score that count in the order of miners; later ones depend on the mathematics library
_TRUSTED = 0.5  # a miner with less authenticity gets no credit for a gradient if a trusted miner sent nearly the same


class Places(RankingRule[Standing]):
    """Rates miners by their places in each round (studies/places.md)."""

    account = Standing
    meter = "fedgpt2.compat.places.meter:PlacesMeter"
    revision = 8

    def advance(self, accounts: Standings, record: RoundRecord) -> tuple[Standings, RoundRecord]:
        """Compare the miners of a round, and update their ratings."""
        return _advance(accounts, record)

    def restore(self, accounts: Standings, record: RoundRecord) -> Standings:
        """Take verdicts, ratings and authenticity as they were recorded."""
        return _restore(accounts, record)

    def lines(self, accounts: Standings, settings: Ranking, number: int) -> list[Rank]:
        """Order the miners by `Standing.score`."""
        return _lines(accounts, settings)

    def distrusted(self, accounts: Standings) -> set[Hotkey]:
        """Return the miners whose audits were far worse than those of the others."""
        return _distrusted(accounts)

    def table_text(self, lines: Sequence[Rank]) -> list[str]:
        """Give each factor of the score a column."""
        return table_text(lines)

    def history_text(self, rounds: Sequence[tuple[int, MinerRecord]]) -> list[str]:
        """Give each step from verdict to pay a column."""
        return history_text(rounds)


PLACES = Places()


def _distrusted(standings: Standings) -> set[Hotkey]:
    return {hotkey for hotkey, part in authenticity(standings).items() if part < _TRUSTED}


def _advance(before: Standings, record: RoundRecord) -> tuple[Standings, RoundRecord]:
    """Do steps R4 to R10 of studies/places.md; the meter has measured the evidence in the record."""
    rule = record.evidence.rule
    gradient_norm = record.evidence.products.gradient_norm if record.evidence.products else 0.0

    # R4-R5  credit and verdict; of near-identical gradients, one from a miner with good audits gets the credit
    known = {miner.hotkey: before.get(miner.hotkey, Standing()) for miner in record.miners}
    outcomes = round_outcomes(record, _distrusted(known))
    effects = {hotkey: outcome.effect for hotkey, outcome in outcomes.items() if outcome.effect is not None}
    standings = update_conduct(before, outcomes, rule.memory, common_failure=common_failure(record))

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

    # R10  pay, computed by `_lines`
    return standings, _ranked(record, before, standings, outcomes, scores, reached)


def _restore(before: Standings, record: RoundRecord) -> Standings:
    """Return the standings after a round whose verdicts, ratings and authenticity are taken as they were recorded.

    This is for rounds that another revision has ranked: its miners were told these results, and paid by them.
    """
    rule, products = record.evidence.rule, record.evidence.products
    outcomes = {miner.hotkey: _recorded_outcome(miner) for miner in record.miners}
    standings = update_conduct(before, outcomes, rule.memory, common_failure=common_failure(record))
    standings |= update_contributions(standings, outcomes, products.gradient_norm if products else 0.0, rule.memory)
    standings |= update_audits(standings, outcomes, record.evidence.audits)
    for miner in record.miners:
        if miner.ranking and miner.rating is not None and miner.sigma is not None:
            rating = Rating(miner.rating, miner.sigma)
            standings[miner.hotkey] = replace(standings[miner.hotkey], rating=rating, trusted=miner.ranking.trusted)
    return standings


def _recorded_outcome(miner: MinerRecord) -> MinerOutcome:
    verdict, parts = Verdict(miner.verdict or Verdict.UNHEARD), miner.ranking
    if parts is None or parts.raw is None or parts.added is None or parts.own is None:
        return MinerOutcome(verdict)
    return MinerOutcome(verdict, Credit(parts.raw, parts.added, parts.own), parts.keeper)


def _ranked(
    record: RoundRecord,
    before: Standings,
    after: Standings,
    outcomes: Mapping[Hotkey, MinerOutcome],
    scores: Mapping[Hotkey, float],
    reached: Mapping[Hotkey, int],
) -> RoundRecord:
    """Return the record with each miner's scores, place, rating and pay."""
    lines, miners = {line.hotkey: line for line in _lines(after, record.evidence.rule)}, []
    for miner in record.miners:
        hotkey, line, outcome = miner.hotkey, lines[miner.hotkey], outcomes[miner.hotkey]
        rating, now = before.get(hotkey, Standing()).rating, after[hotkey]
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


def _lines(standings: Standings, rule: Ranking) -> list[Rank]:
    """Return the lines of the table, best score first. `_tie_break` orders miners with equal scores."""
    ordered = sorted(standings.items(), key=lambda item: (-round(item[1].score, _DIGITS), *_tie_break(*item)))
    shares = pay_shares([standing.pay(rule) for _, standing in ordered])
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
            tier="paid" if standing.clean >= rule.clean_rounds else "shadow",
            clean_rounds=standing.clean,
            rounds=standing.orders,
            refusals=standing.refusals,
            trusted=standing.trusted,
            unpaid=standing.unpaid(rule),
        )
        for place, ((hotkey, standing), share, weight) in enumerate(
            zip(ordered, shares, to_u16(shares), strict=True), 1
        )
    ]


def _tie_break(hotkey: Hotkey, standing: Standing) -> tuple[bool, bool, float, Hotkey]:
    """Return the sort key for equal scores: the miner's group, then its rating minus 3 sigma, then its hotkey.

    Groups, best first: compared miners; those never compared; those with mostly faults, copies, replays, failed audits.
    """
    sound = standing.reliability.value(1.0) * standing.share.value(1.0) * standing.trusted
    return sound < 0.5, standing.rating == INITIAL, -round(standing.rating.ordinal, _DIGITS), hotkey
