"""The default meter: draw miners of a round, and give each to the first kind of audit that accepts it. Blocking.

Everything is drawn from a secret, after all contributions are in. All measurements use the weights that the miners
had, and run while they compute the next round.
"""

import logging
from collections.abc import Iterable, Sequence
from functools import partial, reduce
from operator import or_

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from fedgpt2.config import ValidatorConfig
from fedgpt2.errors import CorpusError
from fedgpt2.network.link.axon_address import parse
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.protocol.round_record import Evidence
from fedgpt2.types import Hotkey
from fedgpt2.validator.admitted_gradient import AdmittedGradient
from fedgpt2.validator.audit.drift import DriftAudit
from fedgpt2.validator.audit.interface import AuditedRound, AuditKind, Findings, Submission
from fedgpt2.validator.audit.measuring import MeasuredRound, Meter
from fedgpt2.validator.audit.sequences import assigned_batches, draw_held_out
from fedgpt2.validator.audit.traces import TraceAudit
from fedgpt2.validator.audit.work_logs import LogAudit, needs_drift_audit
from fedgpt2.validator.ranking.rule import Doubts
from fedgpt2.validator.ranking.table import doubts_in, no_evidence, pays_by_period
from fedgpt2.validator.ranking.verified.credit import covered_chance
from fedgpt2.validator.ranking.verified.log_checks import PENALTY

_LOGGER = logging.getLogger(__name__)

KINDS: Sequence[type[AuditKind]] = (LogAudit, TraceAudit)  # the last one accepts every contribution

_IDLE_CHANCE = 0.25  # of an audit for a miner whose last ones found no work


class AuditMeter(Meter):
    """The default meter: it audits some contributions of a round, and measures whether each lowers the loss."""

    needs_weights = True
    audit_vectors = 3  # for gradients and factors

    def audits(self, miners: Iterable[ConnectedMiner]) -> bool:
        """Whether a round of these `miners` is audited: audits are on, and not all miners are the operator's own.

        Under `--round.streaming on`, the operator's own are audited too while strangers may join, if all write a log.
        """
        config = self.config
        asked = list(miners)
        # A streaming miner begins its order a round early. Without a log, it would begin anew when a friend returns.
        expects_others = config.validator.invite or len(config.axons.addresses) > len(config.axons.own)
        stays_ready = expects_others and config.round.streaming == "on" and all(each.writes_log for each in asked)
        return config.ranking.audits > 0 and (stays_ready or not _all_own(config, asked))

    def measure(self, measured: MeasuredRound) -> Evidence:
        """Audit a round, and return the findings; none if all miners are the operator's, or the data is unreadable."""
        settings = self.config.ranking
        seed = measured.seed
        evidence = no_evidence(settings)
        if _all_own(self.config, (each.issued.miner for each in measured.gradients)):
            return evidence
        kinds = KINDS
        if needs_drift_audit(settings, measured.gradients):
            kinds = [DriftAudit, *KINDS]
        try:
            found = audit_round(
                _audited(measured), miners=settings.audits, tokens=settings.tokens, seed=seed.for_audits(), kinds=kinds
            )
        except CorpusError as error:
            _LOGGER.warning("the miners of round %d are not audited: %s", seed.round, error)
            return evidence
        return replace(
            evidence, picks=found.picks, traces=found.traces, effects=found.effects, checks=found.checks or UNSET
        )


def audit_round(
    audited: AuditedRound, *, miners: int, tokens: int, seed: int, kinds: Sequence[type[AuditKind]] = KINDS
) -> Findings:
    """Draw some contributions of a round, whatever their order, and return what their audits find. Blocking.

    `audited`: the contributions, and the means to recompute them.
    `miners`: the maximum number of contributions to audit.
    `tokens`: about how many to recompute in all; 0: in proportion to the orders.
    `seed`: the round's secret.
    `kinds`: the first that accepts a contribution audits it.

    Raises CorpusError if the held-out text cannot be read.
    """
    rng = np.random.default_rng(seed)
    submissions = sorted(audited.submissions, key=lambda each: each.hotkey)
    audits = [kind(audited, rng) for kind in kinds]
    drawn = _draw(submissions, miners, rng)
    assigned = sum(each.tokens for each in drawn)
    for submission in drawn:
        audit = next(each for each in audits if each.accepts(submission))
        audit.add(submission, -(-tokens * submission.tokens // assigned), min(1.0, miners / len(submissions)))
    return reduce(or_, (audit.check() for audit in audits))


def _draw(submissions: Sequence[Submission], count: int, rng: np.random.Generator) -> list[Submission]:
    """Draw up to `count` contributions to audit. A miner whose pay is in doubt has twice the usual weight.

    A miner marked `idle`, whose earlier audits found no work, is a candidate only with the probability 1/4.
    """
    candidates = [each for each in submissions if not each.idle or rng.random() < _IDLE_CHANCE]
    rates = 1 + np.array([each.doubt for each in candidates])
    first = np.argsort(rng.exponential(1 / rates), kind="stable")[:count]
    return [candidates[i] for i in sorted(first)]


def _all_own(config: ValidatorConfig, miners: Iterable[ConnectedMiner]) -> bool:
    own = {str(parse(axon)) for axon in config.axons.own}
    return all(miner.axon in own for miner in miners)


def _audited(measured: MeasuredRound) -> AuditedRound:
    corpus = measured.corpus
    doubts = doubts_in(measured.table)
    return AuditedRound(
        submissions=[_submission(each, doubts, measured) for each in measured.gradients],
        seq_len=corpus.manifest.seq_len,
        assigned=lambda order: assigned_batches(corpus, [order]).get(Hotkey(order.receiver)),
        held_out=partial(draw_held_out, corpus, measured.seed),
        gradient=measured.gradient,
        factors=measured.factors,
        signal=doubts.signal,
    )


def _submission(gradient: AdmittedGradient, doubts: Doubts, measured: MeasuredRound) -> Submission:
    settings = measured.table.rule
    chance = doubts.chances.get(gradient.hotkey, 1.0)
    if pays_by_period(settings):
        covered = covered_chance(gradient.issued.tokens, doubts.collateral.get(gradient.hotkey, 0.0), PENALTY)
        chance = max(chance, covered)
    return Submission(
        hotkey=gradient.hotkey,
        order=gradient.issued.order,
        tokens=gradient.issued.tokens,
        values=gradient.values,
        tensors=gradient.tensors,
        norm=gradient.norm,
        doubt=gradient.hotkey not in doubts.settled,
        idle=gradient.log is None and gradient.hotkey in doubts.idle,
        log=gradient.log,
        chance=chance,
        budgeted_chance=measured.log_chances.get(gradient.hotkey),
        is_drawn=None if gradient.hotkey not in measured.log_chances else gradient.hotkey in measured.drawn,
    )
