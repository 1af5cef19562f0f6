"""Decide which checks a host runs on its invited friends. No I/O.

The host's own contribution is a reference that is honest and costs nothing. A friend's *agreement* is the cosine of its
contribution with that one, as in FLTrust (Cao, Fang, Liu, Gong, 2021, arXiv 2012.13995). There the cosine becomes a
weight. Here it mainly decides how soon a friend is audited, because honest gradients can disagree too:

    at once    its agreement is below its `Account.agreement_limit`, or it has just failed a check
    soon       it answers for the first time, a suspicion is left, or most of its last five agreements are low
    rarely     otherwise

Only the first case can exceed `--run.check_budget`. The other audits take one friend at a time, so that each is short.
The loss gate is drawn rarely too, but tests every step after a reduced one, and most after a failed check.

Convicting a friend must not cost more than its harm. So while it has an `Account.required_agreement`, only those of its
contributions that lack it are audited at once. The host's last check is their reference, and only flipped ones call for
the gate. The answer that follows a verdict was ordered before it, and calls for no check.

As in `budget`, all costs are in tokens of the host's training.
"""

from collections.abc import Mapping, Sequence

from fedgpt2.config import ValidatorConfig
from fedgpt2.system.storage.mps import one_at_a_time
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.types import Hotkey
from fedgpt2.validator.admitted import AdmittedGradient
from fedgpt2.validator.aggregation.gram import inner
from fedgpt2.validator.audit.budget import Checks, gate_tokens, is_unaudited
from fedgpt2.validator.audit.logs.checks import check_tokens, needs_amounts, usual_chance
from fedgpt2.validator.audit.seed import RoundSeed
from fedgpt2.validator.ranking.rule import Doubts
from fedgpt2.validator.ranking.table import pays_by_period
from fedgpt2.validator.ranking.verified.account import LEAST_AGREEMENT
from fedgpt2.validator.ranking.verified.evidence import trusts_streaming

__all__ = ["are_friends", "draw_friend_checks", "mean_check_share", "trusts_friends"]

# Shares of the budget. They add up to much less than all of it, so that an unlucky series of draws stays within it.
_GATE = 0.05
_RARELY = 0.15
_SOON = 0.5
_LONGEST_GATE = 0.5  # as a share of the host's order; the miners wait for the gate, and hold only one order ahead


def mean_check_share(budget: float) -> float:
    """Return the mean share of its time that a host spends on checking honest friends, at most.

    `budget`: `--run.check_budget`, below 1.

    >>> round(mean_check_share(0.1), 3)
    0.02
    """
    return budget * (_GATE + _RARELY)


def trusts_friends(config: ValidatorConfig) -> bool:
    """Whether the miners beside a host are invited friends in a run with these resolved settings."""
    return pays_by_period(config.ranking) and trusts_streaming(config.ranking) and not config.chain.netuid


def are_friends(config: ValidatorConfig, gradients: Sequence[AdmittedGradient]) -> bool:
    """Whether a round's contributions are those of a host and its invited friends, and all have a work log."""
    n_hosts = sum(is_unaudited(config, each.issued.miner) for each in gradients)
    if not (trusts_friends(config) and 0 < n_hosts < len(gradients)):
        return False
    return all(each.log is not None for each in gradients) and not needs_amounts(config.ranking, gradients)


def draw_friend_checks(
    config: ValidatorConfig, gradients: Sequence[AdmittedGradient], seed: RoundSeed, *, doubts: Doubts, is_alert: bool
) -> Checks:
    """Decide whether the loss gate tests a round's step, and whose work logs are checked. Blocking.

    `gradients`: the round's admitted contributions, for which `are_friends` holds.
    `seed`: the round's secret.
    `doubts`: what earlier rounds have shown.
    `is_alert`: whether the step must be tested in any case.
    """
    gradients = sorted(gradients, key=lambda each: each.hotkey)
    hosts = [each for each in gradients if is_unaudited(config, each.issued.miner)]
    friends = [each for each in gradients if not is_unaudited(config, each.issued.miner)]
    host = max(hosts, key=lambda each: each.issued.tokens)
    budget = config.run.check_budget * host.issued.tokens
    agreements = _agreements(host, friends)
    is_gradient = algorithm_of_order(host.issued.order).is_gradient
    required = {} if is_gradient else doubts.required_agreements
    lacking = {key for key in agreements.keys() & required.keys() if agreements[key] < required[key]}
    others = agreements.keys() - required.keys() - doubts.just_convicted
    unlike = {key for key in others if agreements[key] < doubts.agreement_limits.get(key, LEAST_AGREEMENT)}
    suspected = others & doubts.suspected

    parts = {each.hotkey: len(each.log) for each in gradients if each.log is not None}
    costs = {each.hotkey: check_tokens(each.issued.tokens, parts[each.hotkey]) for each in gradients}
    # A check at other weights than the friend's means something only beside one of the host's own log.
    reference = 0.0 if is_gradient else costs[host.hotkey]
    chances = {}
    for share, group in ((_RARELY, agreements.keys() & doubts.cleared), (_SOON, agreements.keys() - doubts.cleared)):
        for hotkey in sorted(group):
            affordable = share * budget / (costs[hotkey] + reference)
            chances[hotkey] = min(affordable, usual_chance(parts[hotkey])) / len(group)
    drawn = unlike | suspected | _one_of(chances, seed.for_log(""))
    chances |= dict.fromkeys(unlike | suspected, 1.0)
    chances |= {each.hotkey: 0.0 for each in hosts}
    if unlike or suspected or (drawn and reference):
        chances[host.hotkey] = min(1.0, sum(chances.values()))
        drawn.add(host.hotkey)
    drawn |= lacking
    chances |= dict.fromkeys(lacking, 1.0)

    gate_windows, gate_cost = _gate_size(config, host)
    is_opposed = any(agreements[hotkey] < 0 for hotkey in unlike)
    is_opposed |= any(agreements[hotkey] < -required[hotkey] for hotkey in lacking)
    gate = is_alert or is_opposed or bool(suspected) or seed.for_gate() < _GATE * budget / gate_cost
    return Checks(
        gate=gate,
        hosts=tuple(each.hotkey for each in hosts),
        log_chances=chances,
        drawn=drawn,
        tokens=sum(costs[hotkey] for hotkey in sorted(drawn)),
        gate_tokens=gate * gate_cost,
        gate_windows=gate_windows,
        agreements=agreements,
    )


@one_at_a_time()
def _agreements(host: AdmittedGradient, friends: Sequence[AdmittedGradient]) -> dict[Hotkey, float]:
    """Return the cosine of each friend's contribution with the host's, to four decimals; 0 if either is zero."""
    _, *products = inner([host.values, *(each.values for each in friends)], 1)[0]
    found = {}
    for each, product in zip(friends, products, strict=True):
        lengths = host.norm * each.norm
        found[each.hotkey] = round(float(product / lengths), 4) if lengths else 0.0
    return found


def _one_of(chances: Mapping[Hotkey, float], draw: float) -> set[Hotkey]:
    """Return one miner or none, by a uniform `draw` from [0, 1). The miners' `chances` add up to at most 1."""
    for hotkey, chance in chances.items():
        if draw < chance:
            return {hotkey}
        draw -= chance
    return set()


def _gate_size(config: ValidatorConfig, host: AdmittedGradient) -> tuple[int, float]:
    """Return the number of sequences on which the loss gate tests a step, at least 1, and the cost of that test."""
    order = host.issued.order
    cost_of_one = gate_tokens(1, host.issued.tokens // order.n_windows, has_base=bool(order.model.spec().frozen))
    affordable = int(_LONGEST_GATE * host.issued.tokens / cost_of_one)
    sequences = max(1, min(affordable, config.run.score_windows))
    return sequences, sequences * cost_of_one
