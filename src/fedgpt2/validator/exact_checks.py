"""The exact checks of streaming miners, in the order in which a round comes to them.

    pull_states     once the answers are in, the leader fetches a further share of each open check's state
    choose_checks   before the step, the leader draws steps, and lists the checks that end; its record names both
    settle_checks   after the step, leader and followers recompute the uploaded states, and keep what new draws need
    finish_checks   in the run's last round, the leader waits for the states that are left

`audit.exact` has the parts.
"""

import asyncio
import logging
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from fedgpt2.errors import CorpusError, ProtocolError, Refused
from fedgpt2.event_loop import Stopped, until_stopped
from fedgpt2.protocol.pay import Opening
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.protocol.work_log import log_request
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.types import Hotkey
from fedgpt2.validator.audit.exact.draws import draw_steps
from fedgpt2.validator.audit.exact.open_checks import OVERDUE, HeldCheck
from fedgpt2.validator.audit.exact.recompute import loss_rise, recompute
from fedgpt2.validator.audit.seed import RoundSeed
from fedgpt2.validator.audit.sequences import draw_held_out
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.ranking.rule import Doubts
from fedgpt2.validator.round_state import Aggregated, ExactChecks, RoundState

__all__ = ["cancel_checks", "choose_checks", "finish_checks", "pull_states", "settle_checks", "with_openings"]

_LOGGER = logging.getLogger(__name__)
_ATTEMPTS = 3
_RETRY_SECONDS = 1.0  # at the end of a run, after a connection has failed


def choose_checks(ctx: RunContext, aggregated: Aggregated, doubts: Doubts) -> ExactChecks:
    """Draw the steps of a round, and list the open checks that end in it. Nothing changes until `settle_checks`."""
    held = ctx.checks.held
    openings = [*ctx.checks.ended(aggregated.position.round)]
    states = {each.state.digest: held[each.hotkey].upload.buffer for each in openings if each.state}
    draws = draw_steps(aggregated.admitted, doubts.collateral_of_draws, aggregated.seed.for_steps())
    return ExactChecks(draws, tuple(openings), states)


def settle_checks(ctx: RunContext, aggregated: Aggregated, chosen: ExactChecks, doubts: Doubts) -> ExactChecks:
    """Recompute the checks that end in a round, and hold those that it has drawn; return both for its record. Blocking.

    `ctx`: whose `training.before` still has the round's weights.
    `aggregated`: its contributions.
    `chosen`: by the leader.
    `doubts`: of this validator's ranking. Open checks that only the ranking knows are cancelled, unless overdue.
    """
    orders = [each.result.issued.order for each in aggregated.results]
    asking = [order for order in orders if (request := log_request(order)) and request.states]
    reach = max((algorithm_of_order(order).reach(order) for order in asking), default=None)
    ctx.checks.remember(aggregated.position.round, orders[0].parent, ctx.training.before, reach)

    openings = {each.hotkey: _settled(ctx, each, chosen.states, aggregated.seed) for each in chosen.openings}
    for hotkey, number in doubts.open_checks.items():
        if hotkey not in ctx.checks.held and hotkey not in openings:
            is_overdue = aggregated.position.round - number > OVERDUE
            openings[hotkey] = Opening(hotkey, number, "missing" if is_overdue else "cancelled")

    draws = []
    admitted = {each.hotkey: each for each in aggregated.admitted}
    for draw in chosen.draws:
        gradient = admitted.pop(draw.hotkey, None)
        if gradient and gradient.steps and draw.step < len(gradient.steps.steps):  # a leader may state anything
            ctx.checks.hold(draw, gradient, ctx.directory.buffers.take)
            draws.append(draw)
    return ExactChecks(tuple(draws), tuple(openings.values()))


def _settled(ctx: RunContext, opening: Opening, states: Mapping[str, memoryview], seed: RoundSeed) -> Opening:
    """Close the check of `opening`; return its result by this validator's own computation. `states`: by digest."""
    check = ctx.checks.release(opening.hotkey, opening.round)
    if opening.outcome != "uploaded":
        return opening
    cancelled = Opening(opening.hotkey, opening.round, "cancelled")
    if check is None or check.base is None:  # this follower has joined since the draw
        return cancelled
    upload = check.upload
    state = states.get(upload.digest) if upload.buffer.nbytes else upload.buffer
    if state is None:  # the leader offers another state than the miner has signed for
        return Opening(opening.hotkey, opening.round, "missing")
    try:
        text = ctx.corpus.batch(check.drawn.order.assignment)
    except (CorpusError, Refused) as error:
        _LOGGER.warning("the check of %s from round %d is cancelled: %s", opening.hotkey, opening.round, error)
        return cancelled
    try:
        weights = check.weights(state, ctx.training.before)
    except ProtocolError:  # the miner has committed to bytes that are no state
        return replace(opening, cosine=0.0)
    evaluation = ctx.training.evaluation
    found = recompute(
        check.drawn,
        text,
        gradient=partial(evaluation.gradient_of, weights),
        held_out=lambda: draw_held_out(ctx.corpus, seed, 1)[1],
        rng=np.random.default_rng([seed.for_steps(), opening.round]),
    )
    base = check.base.to(weights.device)
    rise = loss_rise(check.drawn, text, partial(evaluation.loss_of, weights), partial(evaluation.loss_of, base))
    return replace(opening, cosine=found.cosine, rise=rise, short_answers=found.short_answers or UNSET)


def pull_states(ctx: RunContext) -> None:
    """Fetch one round's share of each state that is on its way, in the background."""
    for hotkey, check in ctx.checks.held.items():
        link = ctx.collector.link_to(hotkey)
        if link and check.is_waiting and not check.upload.running.locked():
            ctx.collector.spawn(check.upload.pull(link.read_state, check.upload.share))


async def finish_checks(ctx: RunContext, now: RoundState, seed: RoundSeed) -> list[Opening]:
    """Wait at most `--round.deadline` for the states of all open checks, and return the results. For a last round.

    If the validator is told to stop, checks without a state are cancelled; otherwise they count as missing.
    """
    held = ctx.checks.held
    with suppress(TimeoutError, Stopped):
        async with asyncio.timeout(ctx.config.round.deadline):
            await until_stopped(ctx.stop, asyncio.gather(*(_pull_all(ctx, *each) for each in held.items())))
    openings = []
    for hotkey, check in held.items():
        late = Opening(hotkey, check.round, "cancelled" if ctx.stop.is_set() else "missing")
        opening = check.opening(hotkey, now.number) or late
        states = {check.upload.digest: check.upload.buffer}
        openings.append(await now.work("rank", _settled, ctx, opening, states, seed))
    return openings


async def _pull_all(ctx: RunContext, hotkey: Hotkey, check: HeldCheck) -> None:
    """Fetch the rest of a state. It gives up on a miner that is not connected, or whose connection fails thrice."""
    upload = check.upload
    for attempt in range(_ATTEMPTS):
        link = ctx.collector.link_to(hotkey)
        if link is None or not check.is_waiting:
            return
        await asyncio.sleep(attempt * _RETRY_SECONDS)
        await upload.pull(link.read_state, upload.buffer.nbytes)


def cancel_checks(ctx: RunContext) -> list[Opening]:
    """Return the cancellation of all open checks, for a follower's last round: no later one brings their states."""
    return [Opening(hotkey, check.round, "cancelled") for hotkey, check in ctx.checks.held.items()]


def with_openings(record: RoundRecord, openings: Iterable[Opening]) -> RoundRecord:
    """Return an audited `record` with the results of further checks."""
    evidence = record.evidence
    return replace(record, evidence=replace(evidence, openings=(*(evidence.openings or ()), *openings) or UNSET))
