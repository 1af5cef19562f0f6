"""Decide which checks a host runs on its invited friends. No I/O.

1. A friend is credited on trust, and in every round the host computes its *agreement*: the cosine similarity of the
   friend's contribution with the host's own, which is *low* if it is below 0.06 or below a third of the usual one.
2. The host audits its friends rarely and at random, but at once if a new friend, or one that usually agrees much more,
   has a low agreement.
3. An audit recomputes two samples of the friend's data, and fails if the work log does not match them or the
   contribution does not lower their loss.
4. After a failure, the friend is audited in every round until it has passed twice in a row, and meanwhile its
   contributions have no weight if their agreement is low.
5. A friend that keeps failing, at the latest six times in a row, loses all its weight and earns nothing, and gets no
   orders until its next trial.
6. While the model still learns, this finds accidents such as a GPU that sends noise; a host who fears cunning gives
   `--ranking.proof exact`.

The host's contribution is an honest reference that costs nothing, as in FLTrust (Cao, Fang, Liu, Gong, 2021, arXiv
2012.13995). There the cosine always becomes a weight. Here it mainly calls for audits, because honest contributions
can disagree too. `ranking.verified.account` has the limit of sentence 2 and the weights of sentences 4 and 5.

Random audits take one friend at a time, so that each is short; only the others can exceed `--run.check_budget`. The
loss gate is drawn at random too, and tests every step after a reduced one. As in `budget`, all costs are in tokens of
the host's training.
"""

from collections.abc import Mapping, Sequence

from fedgpt2.config import ValidatorConfig
from fedgpt2.system.mps_lock import one_at_a_time
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.types import Hotkey
from fedgpt2.validator.admitted_gradient import AdmittedGradient
from fedgpt2.validator.aggregation.gram import inner
from fedgpt2.validator.audit.budget import Checks, gate_tokens, is_unaudited
from fedgpt2.validator.audit.round_seed import RoundSeed
from fedgpt2.validator.audit.work_logs import check_tokens, usual_chance
from fedgpt2.validator.ranking.rule import Doubts
from fedgpt2.validator.ranking.table import pays_by_period
from fedgpt2.validator.ranking.verified.account import CLEAR_AGREEMENT
from fedgpt2.validator.ranking.verified.account_updates import trusts_streaming

# Shares of the budget. They add up to much less than all of it, so that an unlucky series of draws stays within it.
_GATE = 0.05
_AUDITS = 0.15
_LONGEST_GATE = 0.5  # as a share of the host's order; the miners wait for the gate, and hold only one order ahead


def mean_check_share(budget: float) -> float:
    """Return the mean share of its time that a host spends on checking honest friends, at most.

    `budget`: `--run.check_budget`, below 1.

    >>> round(mean_check_share(0.1), 3)
    0.02
    """
    return budget * (_GATE + _AUDITS)


def trusts_friends(config: ValidatorConfig) -> bool:
    """Whether the miners beside a host are invited friends in a run with these resolved settings."""
    return pays_by_period(config.ranking) and trusts_streaming(config.ranking) and not config.chain.netuid


def are_friends(config: ValidatorConfig, gradients: Sequence[AdmittedGradient]) -> bool:
    """Whether a round's contributions are those of a host and its invited friends, and all have a work log."""
    n_hosts = sum(is_unaudited(config, each.issued.miner) for each in gradients)
    if not (trusts_friends(config) and 0 < n_hosts < len(gradients)):
        return False
    return all(each.log is not None for each in gradients)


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
    unusual = {key for key, each in agreements.items() if each < doubts.agreement_limits.get(key, CLEAR_AGREEMENT)}
    # A friend had this order before it lost its weight in the last round, so an audit would only delay the others.
    dismissed = {key for key in agreements if doubts.convicted_in.get(key) == seed.round - 1}
    at_once = (unusual | (agreements.keys() & doubts.suspected)) - dismissed

    parts = {each.hotkey: len(each.log) for each in gradients if each.log is not None}
    costs = {each.hotkey: check_tokens(each.issued.tokens, parts[each.hotkey]) for each in gradients}
    # A check at other weights than the friend's means something only beside one of the host's own log.
    reference = 0.0 if algorithm_of_order(host.issued.order).is_gradient else costs[host.hotkey]
    chances = {}
    for hotkey in agreements:
        affordable = _AUDITS * budget / (costs[hotkey] + reference)
        chances[hotkey] = 0.0 if hotkey in dismissed else min(affordable, usual_chance(parts[hotkey])) / len(friends)
    drawn = at_once | _one_of(chances, seed.for_log(""))
    chances |= dict.fromkeys(at_once, 1.0)
    chances |= {each.hotkey: 0.0 for each in hosts}
    # A friend that keeps failing is audited in a series, whose rounds take half as long again with the host's check.
    keeps_failing = at_once <= doubts.suspected - doubts.passing
    has_standard = reference and at_once and keeps_failing and seed.round <= doubts.standard_until.get(host.hotkey, 0)
    if (at_once or (drawn and reference)) and not has_standard:
        chances[host.hotkey] = min(1.0, sum(chances.values()))
        drawn.add(host.hotkey)

    gate_windows, gate_cost = _gate_size(config, host)
    gate = is_alert or seed.for_gate() < _GATE * budget / gate_cost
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
