"""Audit a round: draw the miners, and give each to the first kind of audit that accepts it.

Everything is drawn from a secret, after all contributions are in. All measurements use the weights that the miners had,
and run while they compute the next round.
"""

from collections.abc import Sequence
from functools import reduce
from operator import or_

import numpy as np

from fedgpt2.validator.audit.base import AuditedRound, AuditKind, Findings, Submission
from fedgpt2.validator.audit.logs.checks import LogAudit
from fedgpt2.validator.audit.traces.spans import TraceAudit

__all__ = ["KINDS", "audit_round"]

KINDS: Sequence[type[AuditKind]] = (LogAudit, TraceAudit)  # the last one accepts every contribution

_IDLE_CHANCE = 0.25  # of an audit for a miner whose last ones found no work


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
