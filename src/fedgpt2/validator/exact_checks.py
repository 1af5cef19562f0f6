"""The exact checks of streaming miners, in the order in which a round comes to them.

    choose_checks        before the step, the leader draws steps, and lists the checks that end; its record names both
    ExactChecker.settle  after the step, leader and followers recompute the uploaded states, and keep what draws need
    state_uploads        the leader then fetches these states in the background, whether or not rounds go on
    ExactChecker.finish  in the run's last round, the leader ends the checks that are left

`audit.exact` has the parts. A cancelled check costs nothing, so nothing that a miner does may cancel one.
"""

import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from fedgpt2.data.dataset import DataSet
from fedgpt2.errors import CorpusError, ProtocolError, Refused
from fedgpt2.protocol.pay import Opening
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.protocol.work_log import log_request
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.validator.audit.exact import draw_steps, loss_rise, recompute
from fedgpt2.validator.audit.open_checks import DEADLINE, OpenChecks
from fedgpt2.validator.audit.round_seed import RoundSeed
from fedgpt2.validator.audit.sequences import draw_held_out
from fedgpt2.validator.audit.stored_checks import CheckFiles
from fedgpt2.validator.ranking.rule import Doubts
from fedgpt2.validator.round_state import Aggregated, ExactChecks, RoundState
from fedgpt2.validator.step.training_state import Training

_LOGGER = logging.getLogger(__name__)


def choose_checks(checks: OpenChecks, aggregated: Aggregated, doubts: Doubts) -> ExactChecks:
    """Draw the steps of a round, and list the open checks that end in it. It changes nothing."""
    held = checks.held
    openings = [*checks.ended(aggregated.position.round)]
    states = {each.state.digest: held[each.hotkey].upload.buffer for each in openings if each.state}
    openings += [Opening(key, number, "cancelled") for key, number in doubts.open_checks.items() if key not in held]

    # A step that cannot be checked is not drawn. Otherwise a cheat could name one to get rid of its open check.
    draws = []
    admitted = {each.hotkey: each for each in aggregated.admitted}
    for draw in draw_steps(aggregated.admitted, doubts.collateral_of_draws, aggregated.seed.for_steps()):
        gradient = admitted[draw.hotkey]
        if gradient.steps and not checks.is_excused(gradient.steps.steps[draw.step], gradient.issued.order):
            draws.append(draw)
    return ExactChecks(tuple(draws), tuple(openings), states)


@dataclass(frozen=True, kw_only=True)
class ExactChecker:
    """Recomputes the steps that miners have uploaded, within one round."""

    checks: OpenChecks
    files: CheckFiles
    take: Callable[[int], memoryview]  # gives a check the buffer for its upload
    training: Training  # whose `before` still has the round's weights
    corpus: DataSet

    def settle(self, aggregated: Aggregated, chosen: ExactChecks, doubts: Doubts) -> ExactChecks:
        """Recompute the checks that end in a round, and hold those that it has drawn; return both. Blocking.

        `aggregated`: its contributions.
        `chosen`: by the leader.
        `doubts`: of this validator's ranking. A follower cancels the open checks that it or its leader has lost.
        """
        orders = [each.result.issued.order for each in aggregated.results]
        asking = [order for order in orders if (request := log_request(order)) and request.states]
        reach = max((algorithm_of_order(order).reach(order) for order in asking), default=None)
        self.checks.remember(aggregated.position.round, orders[0].parent, self.training.before, reach)

        openings = {each.hotkey: self._settled(each, chosen.states, aggregated.seed) for each in chosen.openings}
        for hotkey, number in doubts.open_checks.items():
            if aggregated.position.round > number + 2 * DEADLINE:  # a leader that knew of it would have ended it
                self.checks.release(hotkey, number)
            if hotkey not in self.checks.held and hotkey not in openings:
                openings[hotkey] = Opening(hotkey, number, "cancelled")

        draws = []
        admitted = {each.hotkey: each for each in aggregated.admitted}
        for draw in chosen.draws:
            gradient = admitted.pop(draw.hotkey, None)
            if gradient and gradient.steps and draw.step < len(gradient.steps.steps):  # a leader may state anything
                self.checks.hold(draw, gradient, self.take)
                self.files.note_draw(self.checks.held[draw.hotkey])
                draws.append(draw)
        return ExactChecks(tuple(draws), tuple(openings.values()))

    async def finish(self, now: RoundState, seed: RoundSeed) -> list[Opening]:
        """End the checks that a run's last round has left open, once their uploads have ended; return the results."""
        openings = []
        for hotkey, check in self.checks.held.items():
            if opening := check.opening(hotkey, now.number):
                states = {check.upload.digest: check.upload.buffer}
                openings.append(await now.work("rank", self._settled, opening, states, seed))
        return openings

    def _settled(self, opening: Opening, states: Mapping[str, memoryview], seed: RoundSeed) -> Opening:
        """Close the check of `opening`; return the result that this validator computes. `states`: by digest."""
        check = self.checks.release(opening.hotkey, opening.round)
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
            text = self.corpus.batch(check.drawn.order.assignment)
        except (CorpusError, Refused) as error:
            _LOGGER.warning("the check of %s from round %d is cancelled: %s", opening.hotkey, opening.round, error)
            return cancelled
        try:
            weights = check.weights(state, self.training.before)
        except ProtocolError:  # the miner has committed to bytes that are no state
            return replace(opening, cosine=0.0)
        evaluation = self.training.evaluation
        with evaluation.forgetting():
            found = recompute(
                check.drawn,
                text,
                gradient=partial(evaluation.gradient_of, weights),
                held_out=lambda: draw_held_out(self.corpus, seed, 1)[1],
                rng=np.random.default_rng([seed.for_steps(), opening.round]),
            )
            base = check.base.to(weights.device)
            rise = loss_rise(check.drawn, text, partial(evaluation.loss_of, weights), partial(evaluation.loss_of, base))
        return replace(opening, cosine=found.cosine, rise=rise, short_answers=found.short_answers or UNSET)


def cancel_checks(checks: OpenChecks) -> list[Opening]:
    """Cancel all open checks, for a follower's last round: no later one brings their states."""
    openings = [Opening(hotkey, check.round, "cancelled") for hotkey, check in checks.held.items()]
    checks.held = {}
    return openings


def with_openings(record: RoundRecord, openings: Iterable[Opening]) -> RoundRecord:
    """Return an audited `record` with the results of further checks."""
    evidence = record.evidence
    return replace(record, evidence=replace(evidence, openings=(*(evidence.openings or ()), *openings) or UNSET))
