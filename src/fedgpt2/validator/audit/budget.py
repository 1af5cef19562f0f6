"""Decide which checks a round gets if the validator shares its device with its own miner. No I/O.

The loss gate and the audits then take time from training, so they get `--run.check_budget` of it, and are drawn in
secret. Beyond that budget, every round is checked while a miner is on probation or in doubt, when a miner's order,
relative to the host's, is much larger than any that has passed a check, and for some rounds after the gate has had to
reduce a step. These are the rules for strangers; `friend_checks` has those for invited friends.

Costs are counted in tokens of the host's own training, not in seconds. So a restarted validator checks the same rounds.
"""

import math
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import NamedTuple

from fedgpt2.config import ValidatorConfig
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.types import Hotkey, Trust
from fedgpt2.validator.admitted_gradient import AdmittedGradient
from fedgpt2.validator.audit.round_seed import RoundSeed
from fedgpt2.validator.audit.work_logs import check_tokens, needs_drift_audit, usual_chance
from fedgpt2.validator.ranking.rule import Doubts
from fedgpt2.validator.ranking.table import checks_exactly
from fedgpt2.validator.ranking.verified.credit import covered_chance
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
