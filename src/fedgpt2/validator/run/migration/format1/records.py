"""Convert the rounds of format 1 to records. Verdicts, scores, ratings, places in the table and pay are copied.

Format 1 had the parts of a rating (`MinerRanking`) only in the receipts. They follow from the rounds before, so the
rounds must be converted in order.
"""

from collections.abc import Mapping
from statistics import median

from msgspec.structs import asdict, replace

from fedgpt2.compat.places.outcomes import Credit, credits
from fedgpt2.compat.places.standing import Average, Rating, Standing, places
from fedgpt2.config import Ranking
from fedgpt2.protocol.round_record import Audit, Evidence, MinerRanking, MinerRecord, Products, RoundRecord
from fedgpt2.types import Hotkey, WorkId
from fedgpt2.validator.ranking.table import Table, restore
from fedgpt2.validator.run.migration.format1.audits import AuditHistory, shown
from fedgpt2.validator.run.migration.format1.rows import Row, RowProducts, RowRule

__all__ = ["Converter", "ranking_settings"]


def ranking_settings(rule: RowRule) -> Ranking:
    """Return today's settings for those of format 1."""
    return Ranking(
        rule="contribution" if rule.tokens else "off",
        tokens=rule.tokens,
        audits=rule.sample if rule.audit else 0,
        tau=rule.tau,
        memory=rule.memory,
        clean_rounds=rule.clean_rounds,
        power=rule.power,
    )


class Converter:
    """Converts the rounds of one run; `table` is the ranking after the last of them."""

    def __init__(self, slots: Mapping[Hotkey, int]) -> None:
        self.table = Table()
        self._slots = slots
        self._audits = AuditHistory()
        self._scores: dict[Hotkey, Average] = {}

    def convert(self, row: Row, attempt: int) -> RoundRecord:
        """Return the record of the next round. Raises KeyError or ValueError if the row contradicts itself."""
        record = _unranked(row, attempt, self._slots)
        measured = credits(record)
        audits, trusted = self._audit(row, measured)
        reached = self._places(row)
        newcomer = Standing(Rating(row.evidence.rule.mu, row.evidence.rule.sigma))
        miners = []
        for miner in record.miners:
            before, credit = self.table.accounts.get(miner.hotkey, newcomer), measured.get(miner.hotkey)
            ranking = MinerRanking(
                keeper=_keeper(miner, record),
                raw=credit.raw if credit else None,
                added=credit.added if credit else None,
                own=credit.residual_fraction if credit else None,
                place=reached.get(miner.hotkey),
                compared=len(reached),
                rating_before=before.rating.mu,
                sigma_before=before.rating.sigma,
                reliability=1.0,  # these two, `proven` and `grounded` are averages, which `restore` computes
                share=1.0,
                trusted=trusted.get(miner.hotkey, before.trusted),
            )
            miners.append(replace(miner, ranking=ranking))
        record = replace(record, miners=tuple(miners), evidence=replace(record.evidence, audits=audits))
        self.table = restore(self.table, record)
        return replace(record, miners=tuple(_with_averages(miner, self.table) for miner in miners))

    def _places(self, row: Row) -> dict[Hotkey, int]:
        """Return the places of the round: by the scores or, with `smooth`, by averages of the centred scores."""
        scores = {miner.hotkey: miner.score for miner in row.miners if miner.score is not None}
        rounds, products = row.evidence.rule.smooth, row.evidence.products
        if rounds > 1 and scores:
            middle, unit = median(scores.values()), (products.gradient_norm if products else 0.0) or 1.0
            for hotkey, score in scores.items():
                self._scores[hotkey] = self._scores.get(hotkey, Average()).add((score - middle) / unit, rounds)
            scores = {hotkey: self._scores[hotkey].value(0.0) for hotkey in scores}
        return places(scores, [miner.hotkey for miner in row.miners if miner.verdict in ("fault", "replay")])

    def _audit(self, row: Row, measured: Mapping[Hotkey, Credit]) -> tuple[tuple[Audit, ...], dict[Hotkey, float]]:
        """Return the audits of the round with their results, and the authenticity of the miners with a score."""
        evidence, verdicts = row.evidence, {miner.hotkey: miner.verdict for miner in row.miners}
        norm = evidence.products.gradient_norm if evidence.products else 0.0
        values = {a.hotkey: shown(a, verdicts[a.hotkey], measured.get(a.hotkey), norm) for a in evidence.audits}
        found = {hotkey: value for hotkey, value in values.items() if value is not None}
        tokens = {order.hotkey: order.tokens for order in evidence.miners}
        scored = [miner.hotkey for miner in row.miners if miner.score is not None]
        results = self._audits.add(row.round, found, tokens, scored)
        audits = tuple(
            Audit(hotkey=audit.hotkey, windows=audit.windows, start=audit.start, trace=results[audit.hotkey])
            for audit in evidence.audits
            if audit.hotkey in results
        )
        return audits, self._audits.authenticity(tokens, scored) if evidence.rule.score == "proven" else {}


def _unranked(row: Row, attempt: int, slots: Mapping[Hotkey, int]) -> RoundRecord:
    """Return the record without audits and without the parts of the ratings."""
    old, orders = row.evidence, {order.hotkey: asdict(order) for order in row.evidence.miners}
    miners = tuple(
        MinerRecord(**asdict(miner) | orders[miner.hotkey], slot=slots[miner.hotkey], work_id=WorkId(""))
        for miner in row.miners
    )
    products = _products(old.products) if old.products else None
    evidence = Evidence(revision=old.revision, rule=ranking_settings(old.rule), picks=old.picks, products=products)
    return RoundRecord(**asdict(row) | {"miners": miners, "evidence": evidence}, attempt=attempt)


def _products(old: RowProducts) -> Products:
    return Products(
        miners=old.miners,
        baseline=old.free,
        gradient_norm=old.gradient_norm,
        gradient=old.gradient,
        gradient_baseline=old.gradient_free,
        contributions_baseline=old.contributions_free,
        baseline_gram=old.free_gram,
    )


def _keeper(miner: MinerRecord, record: RoundRecord) -> Hotkey | None:
    """Return the miner that got the credit for an admitted copy: the one of its cluster that is no copy."""
    if miner.verdict != "copy" or miner.cluster is None:
        return None
    return next((m.hotkey for m in record.miners if m.cluster == miner.cluster and m.verdict != "copy"), None)


def _with_averages(miner: MinerRecord, table: Table) -> MinerRecord:
    standing = table.accounts[miner.hotkey]
    ranking = miner.ranking and replace(
        miner.ranking,
        proven=standing.contribution.value(None),
        grounded=standing.audits.value(None),
        reliability=standing.reliability.value(1.0),
        share=standing.share.value(1.0),
    )
    return replace(miner, ranking=ranking, unpaid=None if miner.pay else standing.unpaid(table.rule))
