"""The training core: what a miner computes from one order to the next. Blocking, without sockets or an event loop.

Real miners (`miner.job`) and simulated ones (`simulate.honest_miners`) both run this sequence:

    answer = core.answer(order, ...)               # compute the order, and encode the result
    head = HeadStart.after(order)                  # None unless the order names text of the next round
    core.work_ahead(head, ...)                     # part by part, while the answer goes up and the update comes down
    head.expect(next_order)                        # it has arrived; any other order drops the head start
    answer = core.answer(next_order, ..., head)    # compute the rest at the new weights

In a duplex round (`Algorithm.patience`), a miner that has done all of the order ahead does not wait for the update. It
answers and goes on at the weights that it has, whose digest it gives as `held`, and calls `work_ahead` again with the
new weights when they have arrived.

Real and simulated miners differ only in what ends the work ahead: the arrival of the update, or a calculated time.
What is computed, a gradient or optimizer steps, is the business of the order's algorithm (`algorithms`).
"""

import math
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace

from fedgpt2.batch import Batch, BatchLike, mean_over_targets
from fedgpt2.errors import Reason, Refused
from fedgpt2.miner.answer_encoding import AnswerEncoder, ComputeResult
from fedgpt2.miner.trainer import Trainer
from fedgpt2.model.flat_state import FlatState
from fedgpt2.network.link.blobs import Blob
from fedgpt2.protocol.messages import Contribution, Order
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.protocol.work_log import log_request
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.training.algorithms.interface import Work
from fedgpt2.training.gradient.strategy import check_stop, for_batches
from fedgpt2.training.gradient.work_log_writer import LogWriter
from fedgpt2.training.optim.diloco import OwnWeights
from fedgpt2.types import WorkId


class HeadStart:
    """The part of an order that a miner has computed before the order arrived."""

    def __init__(self, order: Order) -> None:
        """Begin with nothing computed. `order`: the announced next order, with this round's weights and rate."""
        self.order = order
        self.most = order.n_windows  # windows to compute; another thread may lower it during `work_ahead`
        self.early = 0  # windows that are computed
        self.held: str | None = None  # see `Work.held`
        self.log = LogWriter.of(order)
        self.results: list[ComputeResult] = []

    @classmethod
    def after(cls, order: Order) -> "HeadStart | None":
        """Return an empty head start on the next order, as `order` announces it.

        Returns None if `order` announces none. Raises PeerError if the announcement is malformed.
        """
        following = algorithm_of_order(order).following(order)
        return None if following is None else cls(following)

    def expect(self, order: Order) -> bool:
        """Return whether the arrived `order` is the announced one, and limit further work to what it can use."""
        needed = order.needed_state(self.order.parent)
        one_update = len(needed) <= 1 and all(ref.base for ref in needed)
        self.most = min(self.most, algorithm_of_order(order).most_ahead(order))
        same_data = order.assignment.begins_like(self.order.assignment)
        # An order that is smaller than the first part of the work ahead cannot use it, and should not wait for it.
        has_room = order.n_windows >= min(algorithm_of_order(self.order).part_ends(self.order), default=0)
        return one_update and same_data and has_room and _identity(order) == _identity(self.order)

    def continue_for(self, order: Order) -> bool:
        """Return whether the sequences computed so far can serve as the beginning of the arrived `order`.

        They can if there are some, no more than its algorithm allows, and their work log is divided as `order` asks.
        If so, the log is prepared for the rest of `order`, or dropped if `order` asks for none.
        """
        if not 0 < self.early <= algorithm_of_order(order).most_ahead(order):
            return False
        request = log_request(order)
        if request is None:
            self.log = None
            return True
        return self.log is not None and self.log.continue_for(request)


@dataclass(frozen=True)
class TrainingCore:
    """The computations of one miner in one run: answering an order, and working ahead on the next.

    They never change the validator's weights. The methods raise Refused: cancelled, soon after `stop` is set;
    compute_failed; non_finite; unsupported_strategy.
    """

    trainer: Trainer
    own: OwnWeights
    out: FlatState  # for the answer; work ahead overwrites it

    def answer(
        self,
        order: Order,
        work_id: WorkId,
        weights: AbstractContextManager[FlatState],
        windows: BatchLike,
        encoder: AnswerEncoder,
        stop: threading.Event,
        head: HeadStart | None = None,
        held: str | None = None,
    ) -> tuple[Contribution, Blob]:
        """Compute an order, and return the message to be signed and the encoded answer.

        `order`, `work_id`: the order and its digest.
        `weights`: yields the order's weights, and may check them meanwhile; it ends before `encoder` is called.
        `windows`: all sequences of the order.
        `encoder`: compresses the answer.
        `stop`: cancels the work.
        `head`: what was computed before the order arrived.
        `held`: the digest of the weights, if they are still those of the round before.
        """
        with weights as broadcast:
            result = self.compute(order, broadcast, windows, stop, head, held)
        if stop.is_set():
            raise Refused(Reason.CANCELLED, "the order was cancelled")
        return encoder.encode(order, work_id, result, self.out)

    def compute(
        self,
        order: Order,
        weights: FlatState,
        windows: BatchLike,
        stop: threading.Event,
        head: HeadStart | None = None,
        held: str | None = None,
    ) -> ComputeResult:
        """Write the unencoded answer to `self.out`, and return its loss, tokens, seconds and work log.

        `order`, `weights`, `windows`: the order, its weights, and all its sequences.
        `stop`: cancels the work.
        `head`: what was computed before the order arrived.
        `held`: the digest of `weights`, if they are still those of the round before.
        """
        algorithm = algorithm_of_order(order)
        if not algorithm.unsent_steps(order):
            self.own.forget()
        if head is None or not head.continue_for(order):
            head = HeadStart(order)
        head.held = held
        rest = self.compute_part(algorithm.compute, order, weights, windows[head.early :], stop, head)
        result = _joined([*head.results, rest]) if head.results else rest
        if head.log is None:
            return result
        if head.log.needs_states:
            self.trainer.states.keep(order, head.log.states)
        return replace(result, log=head.log.sketches(), steps=head.log.step_log())

    def work_ahead(
        self,
        head: HeadStart,
        weights: FlatState,
        windows: BatchLike,
        stop: threading.Event,
        held: str | None = None,
        until: Callable[[], bool] = lambda: False,
    ) -> None:
        """Compute the next order part by part before it arrives, and add the results to `head`.

        `head`: has the announced order, what is done of it, and the most sequences to compute.
        `weights`: the newest that the miner has.
        `windows`: all announced sequences.
        `stop`: cancels the work.
        `held`: the digest of `weights`, if the last order's update has not arrived yet.
        `until`: is asked between two parts; if true, the call returns, and another one goes on from there.
        """
        algorithm = algorithm_of_order(head.order)
        head.held = held
        for end in algorithm.part_ends(head.order):
            if until():
                return
            part = windows[head.early : min(end, head.most)]
            if len(part):
                check_stop(stop)
                head.results.append(self.compute_part(algorithm.compute_ahead, head.order, weights, part, stop, head))
                head.early += len(part)

    def compute_part(
        self,
        compute: Callable[[Order, Work], float],
        order: Order,
        weights: FlatState,
        windows: BatchLike,
        stop: threading.Event,
        head: HeadStart,
    ) -> ComputeResult:
        """Compute some sequences of an order, and return their loss, tokens and seconds.

        `compute`: the algorithm's `compute` or `compute_ahead`.
        `order`, `weights`: the order, and the weights to compute at.
        `windows`: the sequences that follow those in `head`.
        `stop`: cancels the work.
        `head`: the work so far, whose log gets these sequences too.
        """
        start = time.monotonic()
        trainer = self.trainer
        borrowed = self.own.borrowed if algorithm_of_order(order).offloads else None
        model = trainer.model_with(order.model, borrowed or weights)
        batch = Batch.of(windows)
        strategy = for_batches(trainer.strategy)
        if head.log:
            strategy = head.log.logging(strategy)
        name_weights = head.log.name_weights if head.log and head.log.needs_states else None
        on_host = weights if borrowed else None
        work = Work(model, batch, strategy, self.out, stop, self.own, head.early, head.held, name_weights, on_host)
        try:
            loss = compute(order, work)
        except Refused as refusal:
            if refusal.reason == Reason.NON_FINITE:  # then the optimizer's state may not be finite either
                self.own.forget()
            raise
        if not math.isfinite(loss):
            raise Refused(Reason.COMPUTE_FAILED, f"the loss is {loss}", public=PublicDetail.NOT_FINITE)
        return ComputeResult(loss, batch.n_tokens, time.monotonic() - start, targets=batch.n_targets)


def _identity(order: Order) -> tuple[object, ...]:
    """Return an order's validator, run, round, model and algorithm, in which work ahead must agree with it."""
    return order.sender, order.run_id, order.round, order.model, order.strategy


def _joined(parts: list[ComputeResult]) -> ComputeResult:
    tokens = sum(each.tokens for each in parts)
    loss = mean_over_targets((each.loss, each.targets) for each in parts)
    return ComputeResult(loss, tokens, sum(each.seconds for each in parts), targets=sum(each.targets for each in parts))
