"""The exact checks of streaming miners, in the order in which a round comes to them.

    choose_checks   before the step, the leader draws steps, and lists the checks that end; its record names both
    settle_checks   after the step, leader and followers recompute the uploaded states, and keep what new draws need
    pull_states     the leader then fetches these states in the background, whether or not rounds go on
    finish_checks   in the run's last round, the leader waits for the states that are left
    fetch_states    after a signal, it only stores them for its next start

`audit.exact` and `audit.open_checks` have the parts.
A cancelled check costs nothing, so nothing that a miner does may cancel one.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from fedgpt2.errors import CorpusError, PeerError, ProtocolError, Refused
from fedgpt2.event_loop import Stop, Stopped, off_loop, until_stopped
from fedgpt2.model.precision_check import forgetting
from fedgpt2.protocol.pay import Opening
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.protocol.streaming import LEAVING_SECONDS
from fedgpt2.protocol.work_log import log_request
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.types import Hotkey
from fedgpt2.validator.audit.exact import draw_steps, loss_rise, recompute
from fedgpt2.validator.audit.open_checks import DEADLINE, HeldCheck
from fedgpt2.validator.audit.round_seed import RoundSeed
from fedgpt2.validator.audit.sequences import draw_held_out
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.ranking.rule import Doubts
from fedgpt2.validator.round_state import Aggregated, ExactChecks, RoundState

_LOGGER = logging.getLogger(__name__)
_ATTEMPTS = 3  # that fail in a row, a second apart, before a validator that ends gives up on an upload
_SHORT_PIECE = 1 << 19  # bytes; an answer may have to share its link with the rest of one piece
_TICK = 0.05  # seconds between two looks at a busy link


def choose_checks(ctx: RunContext, aggregated: Aggregated, doubts: Doubts) -> ExactChecks:
    """Draw the steps of a round, and list the open checks that end in it. Nothing changes until `settle_checks`."""
    held = ctx.checks.held
    openings = [*ctx.checks.ended(aggregated.position.round)]
    states = {each.state.digest: held[each.hotkey].upload.buffer for each in openings if each.state}
    openings += [Opening(key, number, "cancelled") for key, number in doubts.open_checks.items() if key not in held]

    # A step that cannot be checked is not drawn. Otherwise a cheat could name one to get rid of its open check.
    draws = []
    admitted = {each.hotkey: each for each in aggregated.admitted}
    for draw in draw_steps(aggregated.admitted, doubts.collateral_of_draws, aggregated.seed.for_steps()):
        gradient = admitted[draw.hotkey]
        if gradient.steps and not ctx.checks.is_excused(gradient.steps.steps[draw.step], gradient.issued.order):
            draws.append(draw)
    return ExactChecks(tuple(draws), tuple(openings), states)


def settle_checks(ctx: RunContext, aggregated: Aggregated, chosen: ExactChecks, doubts: Doubts) -> ExactChecks:
    """Recompute the checks that end in a round, and hold those that it has drawn; return both for its record. Blocking.

    `ctx`: whose `training.before` still has the round's weights.
    `aggregated`: its contributions.
    `chosen`: by the leader.
    `doubts`: of this validator's ranking. A follower cancels the open checks that it or its leader has lost.
    """
    orders = [each.result.issued.order for each in aggregated.results]
    asking = [order for order in orders if (request := log_request(order)) and request.states]
    reach = max((algorithm_of_order(order).reach(order) for order in asking), default=None)
    ctx.checks.remember(aggregated.position.round, orders[0].parent, ctx.training.before, reach)

    openings = {each.hotkey: _settled(ctx, each, chosen.states, aggregated.seed) for each in chosen.openings}
    for hotkey, number in doubts.open_checks.items():
        if aggregated.position.round > number + 2 * DEADLINE:  # a leader that knew of it would have ended it
            ctx.checks.release(hotkey, number)
        if hotkey not in ctx.checks.held and hotkey not in openings:
            openings[hotkey] = Opening(hotkey, number, "cancelled")

    draws = []
    admitted = {each.hotkey: each for each in aggregated.admitted}
    for draw in chosen.draws:
        gradient = admitted.pop(draw.hotkey, None)
        if gradient and gradient.steps and draw.step < len(gradient.steps.steps):  # a leader may state anything
            ctx.checks.hold(draw, gradient, ctx.directory.buffers.take)
            ctx.kept_checks.files.note_draw(ctx.checks.held[draw.hotkey])
            draws.append(draw)
    return ExactChecks(tuple(draws), tuple(openings.values()))


def _settled(ctx: RunContext, opening: Opening, states: Mapping[str, memoryview], seed: RoundSeed) -> Opening:
    """Close the check of `opening`; return its result by this validator's own computation. `states`: by digest."""
    check = ctx.checks.release(opening.hotkey, opening.round)
    if opening.outcome != "uploaded":
        return opening
    cancelled = Opening(opening.hotkey, opening.round, "cancelled")
    if check is None or check.base is None or check.is_excused:  # this follower has joined too late
        return cancelled
    upload = check.upload
    state = states.get(upload.digest) if upload.buffer.nbytes else upload.buffer
    if state is None:  # the leader has checked another step, from a round that its crash has undone
        return cancelled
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
    with forgetting(evaluation.network(weights)):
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
    """Begin to fetch the states that are not on their way yet. Call it at the start, and after each round's draws."""
    for hotkey, check in ctx.checks.held.items():
        upload = check.upload
        if upload.is_running:
            upload.due += upload.share
        elif check.is_waiting:
            upload.is_running = True
            ctx.collector.spawn(_fetch(ctx, hotkey, check))


async def _fetch(ctx: RunContext, hotkey: Hotkey, check: HeldCheck) -> None:
    """Fetch a state, except while the round waits for its miner's uplink; then store it, and confirm it."""
    upload = check.upload
    while check.is_waiting and ctx.checks.held.get(hotkey) is check:
        link = ctx.collector.link_to(hotkey)
        if link is None:
            upload.failures += 1
        elif ctx.collector.is_sending(hotkey) and not upload.failures:
            # The round waits for the other direction. Requests queue there, so each asks for a whole answer's bytes.
            await upload.pull(link.read_state, 2 * upload.share)
        elif ctx.collector.is_receiving(hotkey) and upload.have >= upload.due:
            await asyncio.sleep(_TICK)
        else:
            await upload.pull(link.read_state, min(upload.share, _SHORT_PIECE))
        if upload.failures:
            await asyncio.sleep(1)
    if upload.is_complete:
        await off_loop(ctx.kept_checks.files.note_upload, check)
        if link := ctx.collector.link_to(hotkey):
            with suppress(PeerError):  # a miner that is leaving then merely waits longer
                await link.read_state(upload.digest, upload.have, 1)
    upload.is_running = False


async def await_uploads(ctx: RunContext, seconds: float) -> None:
    """Wait at most so many `seconds` for the states of the miners that can be reached."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            for check in ctx.checks.held.values():
                while check.upload.is_running and check.upload.failures < _ATTEMPTS:  # noqa: ASYNC110
                    await asyncio.sleep(_TICK)


async def fetch_states(ctx: RunContext, time_up: Stop, say: Callable[[str], None]) -> None:
    """Let the uploads of open checks end before the validator does, because their miners may be gone by its restart."""
    if ctx.collector.may_order and any(check.upload.is_running for check in ctx.checks.held.values()):
        say("fetching the weights for exact checks, within a minute; Ctrl-C again leaves at once")
        with suppress(Stopped):
            await until_stopped(time_up, await_uploads(ctx, LEAVING_SECONDS))


async def end_uploads(ctx: RunContext) -> None:
    """Wait at most `--round.deadline` for the states, and count the others as missing. For a run's last round."""
    await await_uploads(ctx, ctx.config.round.deadline)
    for check in ctx.checks.held.values():
        check.upload.is_lost = not check.upload.is_complete


async def finish_checks(ctx: RunContext, now: RoundState, seed: RoundSeed) -> list[Opening]:
    """End the checks that a run's last round has left open, and return their results.

    If the validator is told to stop, it waits for another minute. Checks without a state then stay open.
    """
    try:
        await until_stopped(ctx.stop, end_uploads(ctx))
    except Stopped:
        await await_uploads(ctx, LEAVING_SECONDS)
    openings = []
    for hotkey, check in ctx.checks.held.items():
        if opening := check.opening(hotkey, now.number):
            states = {check.upload.digest: check.upload.buffer}
            openings.append(await now.work("rank", _settled, ctx, opening, states, seed))
    return openings


def cancel_checks(ctx: RunContext) -> list[Opening]:
    """Cancel all open checks, for a follower's last round: no later one brings their states."""
    openings = [Opening(hotkey, check.round, "cancelled") for hotkey, check in ctx.checks.held.items()]
    ctx.checks.held = {}
    return openings


def with_openings(record: RoundRecord, openings: Iterable[Opening]) -> RoundRecord:
    """Return an audited `record` with the results of further checks."""
    evidence = record.evidence
    return replace(record, evidence=replace(evidence, openings=(*(evidence.openings or ()), *openings) or UNSET))
