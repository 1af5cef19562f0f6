"""Decide which checks a round gets, if the validator shares its device, or its miners are invited friends. No I/O.

The loss gate and the audits then take time from training, so they get `--run.check_budget` of it, and are drawn in
secret. Beyond that budget, every round is checked while a miner is on probation or in doubt, when a miner's order,
relative to the host's, is much larger than any that has passed a check, and for some rounds after the gate has had to
reduce a step. These are the rules for strangers; those for invited friends follow them.

Costs are counted in tokens of the host's own training, not in seconds. So a restarted validator checks the same rounds.
"""

import math
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import NamedTuple

from fedgpt2.config import ValidatorConfig
from fedgpt2.network.link.base import ConnectedMiner
from fedgpt2.system.storage.mps import one_at_a_time
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.types import Hotkey, Trust
from fedgpt2.validator.admitted import AdmittedGradient
from fedgpt2.validator.aggregation.gram import inner
from fedgpt2.validator.audit.base import RoundSeed
from fedgpt2.validator.audit.logs import check_tokens, needs_drift_audit, usual_chance
from fedgpt2.validator.ranking.rule import Doubts
from fedgpt2.validator.ranking.table import checks_exactly, pays_by_period
from fedgpt2.validator.ranking.verified.account import CLEAR_AGREEMENT, covered_chance
from fedgpt2.validator.ranking.verified.evidence import trusts_streaming
from fedgpt2.validator.ranking.verified.log_checks import PENALTY

_UNCHECKED_GROWTH = 1.5  # the share of a miner that stops working doubles; otherwise it varies by less than this

FORWARD = 1 / 3  # the cost of a forward pass, relative to that of a gradient
_FORWARD_WITH_BASE = 1 / 2  # the same under LoRA, whose frozen base needs no gradient of its own
GATE_TARGETS = 256  # most targets of a sequence on which the loss gate tests a step; the miners wait for this test


class Chances(NamedTuple):
    """How often miners about which there is no doubt are checked."""

    gate: float  # the probability that the loss gate tests a step
    audits: float  # the factor, at most 1, on the usual probability that a work log is checked


def gate_tokens(sequences: int, seq_len: int, *, has_base: bool = False) -> float:
    """Return the cost of one test by the loss gate, in tokens of training: two forward passes over its sequences.

    `has_base`: whether the run trains adapters on a frozen base.
    """
    forward = _FORWARD_WITH_BASE if has_base else FORWARD
    return 2 * forward * sequences * min(seq_len, GATE_TARGETS)


def chances(budget: float, gate_cost: float, audit_cost: float) -> Chances:
    """Return how often to run the loss gate and the audits, so that a round's checks average at most `budget`.

    `gate_cost` is the cost of one test by the gate, and `audit_cost` the mean cost of a round's audits at their usual
    probabilities; all costs are in tokens of training. Each gets half of the budget, plus what the other does not need.

    >>> chances(100, gate_cost=400, audit_cost=20)
    Chances(gate=0.2, audits=1.0)
    """
    for_audits = min(audit_cost, max(budget / 2, budget - gate_cost))
    gate = min(1.0, (budget - for_audits) / gate_cost)
    return Chances(gate, for_audits / audit_cost if audit_cost else 1.0)


@dataclass(frozen=True)
class Checks:
    """Which checks a round gets. By default, its step is tested, and work logs are checked as often as usual."""

    gate: bool = True  # whether the loss gate tests the step
    hosts: tuple[Hotkey, ...] = ()  # the admitted miners whose work counts without an audit; see `is_unaudited`
    log_chances: Mapping[Hotkey, float] = field(default_factory=dict)  # of a check; they replace the usual ones
    drawn: Set[Hotkey] = frozenset()  # those of `log_chances` whose work logs are checked
    tokens: float = 0.0  # the cost of checking these logs after the step, in tokens of the host's training
    gate_tokens: float = 0.0  # and that of the loss gate before it; both are 0 in a round without a host
    gate_windows: int | None = None  # the sequences on which the gate tests the step; None: `--run.score_windows`
    agreements: Mapping[Hotkey, float] = field(default_factory=dict)  # see `Evidence.agreements`


def is_unaudited(config: ValidatorConfig, miner: ConnectedMiner) -> bool:
    """Whether a miner's work counts without an audit: it is the host, in a run whose checks have a budget."""
    return miner.is_host and config.run.check_budget < 1


def draw_checks(
    config: ValidatorConfig,
    gradients: Sequence[AdmittedGradient],
    seed: RoundSeed,
    *,
    doubts: Doubts,
    trust: Mapping[Hotkey, Trust],
    is_alert: bool,
) -> Checks:
    """Draw whether the loss gate tests a round's step, and set the probability that each work log is checked.

    If no contribution is from a host (`is_unaudited`), there is no budget, and the result is the default `Checks()`.
    `gradients`: the round's admitted contributions.
    `seed`: the round's secret.
    `doubts`, `trust`: what the audits of earlier rounds have shown.
    `is_alert`: whether the step must be tested, whoever has contributed.
    """
    hosts = [each for each in gradients if is_unaudited(config, each.issued.miner)]
    if not hosts:
        return Checks()
    strangers = [each for each in gradients if not is_unaudited(config, each.issued.miner)]
    order = hosts[0].issued.order
    # Checks at other weights than the miner's mean something only beside those of an honest miner.
    needs_reference = not algorithm_of_order(order).is_gradient
    audited = gradients if needs_reference else strangers
    parts = {each.hotkey: len(each.log) for each in audited if each.log is not None}
    tokens = {each.hotkey: each.issued.tokens for each in audited}
    cost = sum(usual_chance(count) * check_tokens(tokens[hotkey], count) for hotkey, count in parts.items())
    if needs_drift_audit(config.ranking, gradients):
        cost *= 1.5  # the first half of each sequence is recomputed once more
    host_tokens = max(each.issued.tokens for each in hosts)
    budget = config.run.check_budget * host_tokens
    seq_len = hosts[0].issued.tokens // order.n_windows
    chance = chances(budget, gate_tokens(config.run.score_windows, seq_len), cost)

    log_chances = {}
    is_in_doubt = False
    for each in strangers:
        min_chance = doubts.chances.get(each.hotkey, 1.0)
        has_grown = each.issued.tokens / host_tokens > _UNCHECKED_GROWTH * doubts.checked.get(each.hotkey, math.inf)
        is_unused = min_chance > 0 and not trust.get(each.hotkey, Trust()).share  # until checks clear it or it goes
        if has_grown or is_unused:
            min_chance = 1.0
        is_in_doubt |= not trust.get(each.hotkey, Trust()).proven
        if each.hotkey in parts:
            log_chances[each.hotkey] = max(min_chance, chance.audits * usual_chance(parts[each.hotkey]))
            is_in_doubt |= min_chance == 1
            if checks_exactly(config.ranking):  # a host saves checks only on its invited friends
                covered = covered_chance(each.issued.tokens, doubts.collateral.get(each.hotkey, 0.0), PENALTY)
                log_chances[each.hotkey] = max(log_chances[each.hotkey], covered)
    reference = max(log_chances.values(), default=0.0) if needs_reference else 0.0
    log_chances |= {each.hotkey: reference for each in hosts}

    is_drawn = bool(strangers) and seed.for_gate() < chance.gate
    gate = is_alert or is_in_doubt or is_drawn
    drawn = {hotkey for hotkey in parts if seed.for_log("" if needs_reference else hotkey) < log_chances[hotkey]}
    return Checks(
        gate=gate,
        hosts=tuple(each.hotkey for each in hosts),
        log_chances=log_chances,
        drawn=drawn,
        tokens=sum(check_tokens(tokens[hotkey], parts[hotkey]) for hotkey in sorted(drawn)),
        gate_tokens=gate * gate_tokens(config.run.score_windows, seq_len),
    )


# --- Decide which checks a host runs on its invited friends. No I/O.
# 1. A friend is credited on trust, and in every round the host computes its *agreement*: the cosine similarity of the
# friend's contribution with the host's own, which is *low* if it is below 0.06 or below a third of the usual one. 2.
# The host audits its friends rarely and at random, but at once if a new friend, or one that usually agrees much more,
# has a low agreement. 3. An audit recomputes two samples of the friend's data, and fails if the work log does not match
# them or the    contribution does not lower their loss. 4. After a failure, the friend is audited in every round until
# it has passed twice in a row, and meanwhile its    contributions have no weight if their agreement is low. 5. A friend
# that keeps failing, at the latest six times in a row, loses all its weight and earns nothing, and gets no    orders
# until its next trial. 6. While the model still learns, this finds accidents such as a GPU that sends noise; a host who
# fears cunning gives    `--ranking.proof exact`.
# The host's contribution is an honest reference that costs nothing, as in FLTrust (Cao, Fang, Liu, Gong, 2021, arXiv
# 2012.13995). There the cosine always becomes a weight. Here it mainly calls for audits, because honest contributions
# can disagree too. `ranking.verified.account` has the limit of sentence 2 and the weights of sentences 4 and 5.
# Random audits take one friend at a time, so that each is short; only the others can exceed `--run.check_budget`. The
# loss gate is drawn at random too, and tests every step after a reduced one.
# As in `budget`, all costs are in tokens of the host's training.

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
    at_once = unusual | (agreements.keys() & doubts.suspected)

    parts = {each.hotkey: len(each.log) for each in gradients if each.log is not None}
    costs = {each.hotkey: check_tokens(each.issued.tokens, parts[each.hotkey]) for each in gradients}
    # A check at other weights than the friend's means something only beside one of the host's own log.
    reference = 0.0 if algorithm_of_order(host.issued.order).is_gradient else costs[host.hotkey]
    chances = {}
    for hotkey in agreements:
        affordable = _AUDITS * budget / (costs[hotkey] + reference)
        chances[hotkey] = min(affordable, usual_chance(parts[hotkey])) / len(friends)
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
