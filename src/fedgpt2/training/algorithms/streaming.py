"""Streaming local steps: miners train without a pause, while one fragment of the weights at a time travels.

In each round a miner takes some optimizer steps on weights of its own, and sends how they have changed one fragment
since it last sent that one. It goes on with the text of the next round, which its order names, and moves these steps
onto the validator's update when that arrives. The validator steps the fragment with an outer optimizer.

See Douillard et al., "Streaming DiLoCo", 2025, https://arxiv.org/abs/2501.18512, and Thérien et al., "MuLoCo", 2025,
https://arxiv.org/abs/2505.23725. Unlike the first, a miner keeps all steps that it took while a fragment travelled.
In the last round, the *closing* one, it sends all fragments. `optim.streaming_hyperparameters` has the rates and
momenta.

A miner's change of a fragment is its *pseudo-gradient*. It takes this path, whose arithmetic is in `optim/diloco.py`
(steps 2, 5 and 6), `codec/fragments.py` (3) and `validator/aggregation/verified_mean.py` (4).
`validator/round.py` calls the validator's steps in their order.

    miner      1. `Streaming.compute` takes the inner steps (`take_steps`) on the miner's `OwnWeights`
               2. `OwnWeights.hand_in` forms the pseudo-gradient
               3. `FragmentCodec` rounds it to 1, 2 or 4 bits a value, and decodes it at the validator
    validator  4. `verified_mean` drops outliers, clips the rest, and averages them by their verified tokens
               5. `Streaming.prepare_step` makes an `OuterStep` of the mean; the loss gate may shorten or skip it
               6. `take_step` ends in `OuterStep.take`, which changes the optimizer's weights

Before step 4, admission and the screens for backdoors may drop a pseudo-gradient, but never change it. Without audits,
or with another `--aggregation.rule`, a robust rule takes the place of step 4.
`Leading`, `Training` and `ServerOptimizer` pass on the calls of steps 5 and 6, for any algorithm.

Miners hold the *broadcast* weights, which follow the optimizer's (`weights/versions.py`). The difference between the
two is sent in 1 to 4 bits as the *update*, and both sides add what they decode, so the next update makes up for the
rounding. `OwnWeights.follow` then moves the steps that a miner has taken meanwhile onto the new broadcast weights.

If the order asks for the states of the steps, each gradient is taken at rounded weights (`codec/distance.py`).
"""

import math
import struct
import threading
from collections.abc import Hashable, Iterator
from dataclasses import replace
from functools import lru_cache
from itertools import takewhile
from typing import TYPE_CHECKING, cast

from msgspec import UNSET, structs, to_builtins

from fedgpt2.config import Optimizer
from fedgpt2.config.conditions import MOSTLY_EMBEDDING, may_stream, streaming_obstacle
from fedgpt2.config.default_rows import RunConfig
from fedgpt2.errors import Reason, Refused, UsageError
from fedgpt2.protocol.messages import Assignment, Order
from fedgpt2.protocol.round_record import PlanRecord, StreamRecord
from fedgpt2.protocol.streaming import FRAGMENTS, STREAMING, Fragment, OptimizerName, StreamRequest, stream_request
from fedgpt2.training.algorithms.inner_optimizer import changed_settings, stated_optimizer
from fedgpt2.training.algorithms.interface import Algorithm, Instructions, Work
from fedgpt2.training.algorithms.optimizer_steps import take_steps
from fedgpt2.training.optim.streaming_hyperparameters import DECAYS, weight_decay_factor

if TYPE_CHECKING:
    from fedgpt2.batch import Batch
    from fedgpt2.model.flat_state import FlatState
    from fedgpt2.model.network import Network
    from fedgpt2.training.gradient.strategy import Result
    from fedgpt2.training.optim.diloco import OwnWeights
    from fedgpt2.training.optim.server_optimizer import ServerOptimizer


_MEMORY = 0.8  # of a miner's momentum, in passes over the fragments; a longer one would outlast the updates
_EPS_TOKENS = 0.04  # Adam's epsilon times the batch size; five times as much also slows the seen tokens
_MAX_REACH = 3e38  # finite in fp32


class Streaming(Algorithm):
    """Streaming DiLoCo. Only a round's plan chooses it, so a run can change to it and back."""

    name = "streaming local steps"
    flag = "--round.streaming"
    strategy = STREAMING
    is_gradient = False
    takes_steps = True
    buffers = 6  # own weights, their origin, the residual, Adam's two moments, and temporary values of a step
    offloads = True
    continuous = True

    def fits(self, config: RunConfig, plan: PlanRecord | None) -> bool:
        """Whether `plan` is that of a streaming round."""
        return bool(plan and plan.streaming)

    def fits_order(self, order: Order) -> bool:
        """Whether `order` asks for the inner steps of a streaming round."""
        return "stream" in (order.ext or {})

    def check(self, config: RunConfig) -> None:
        """Raise UsageError for an unknown value of a streaming setting, or if streaming is forced but impossible."""
        DECAYS.get(config.optimizer.decay, "--optimizer.decay")
        if config.round.streaming not in ("planned", "on", "off"):
            raise UsageError(f"{self.flag} {config.round.streaming}: one of planned, on, off")
        if config.round.streaming == "on" and (obstacle := streaming_obstacle(config)):
            raise UsageError(f"{self.flag} on does not work with this {obstacle}: leave one of them out")

    def instructions(self, config: RunConfig, plan: PlanRecord, rate: float) -> Instructions:
        """Return instructions with the inner steps at the scheduled `rate`, the fragment, and the next tokens."""
        stream = _stream(plan)
        return Instructions(
            self.strategy,
            ext={"stream": to_builtins(_request(config.optimizer, stream, rate))},
            next_tokens=stream.next_tokens,
            answer_codec=stream.answers.name,
            optimizer=_damping(config) | self.miner_settings(config),
        )

    def miner_settings(self, config: RunConfig) -> dict[str, object]:
        """Return the optimizer's `eps` and `clip` where they differ from the protocol's defaults.

        The result is empty if the run cannot stream. All other settings are in `StreamRequest`. A miner gets no
        setting in any other way, so a new one of the optimizer must be added here or there, and to `miner_optimizer`.
        """
        return changed_settings(config.optimizer, ("eps", "clip")) if may_stream(config) else {}

    def notice(self, config: RunConfig, plan: PlanRecord) -> str | None:
        """Say which settings streaming adapts or replaces, or why a run that must stream does not."""
        if not plan.streaming:
            if plan.forecast and config.round.streaming == "on":
                needs = "support it, send a work log, and have the memory"
                return f"{self.flag} on: the run sends gradients, because not all of its miners {needs}"
            return None
        return (
            "streaming chooses the compression (--codec.gradient, --codec.update) and adapts the --optimizer "
            f"settings to local steps; you need not act, but {self.flag} off prevents it"
        )

    def check_order(self, order: Order) -> None:
        """Raise PeerError if `order` has malformed inner steps or optimizer settings, or names no single fragment."""
        self.fragment(order)
        stated_optimizer(order)
        if not math.isfinite(stream_request(order).lr):
            raise Refused(Reason.BAD_MESSAGE, "ext.stream: lr is not finite")

    def compute(self, order: Order, work: Work) -> float:
        """Take the order's remaining inner steps, write the pseudo-gradient to `work.out`, and return the loss.

        The steps change `work.own`, and stay there even if the order is cancelled or its answer is late.
        """
        own = _own(work)
        sequences = _sequences(order.assignment, order.round)
        own.settle(order.round, sequences[0])
        loss = self._continue(order, work)
        own.hand_in(self.fragment(order), work.out, order.round, sequences, order.parent)
        return loss

    def compute_ahead(self, order: Order, work: Work) -> float:
        """Take the inner steps on `work.windows` before `order` has arrived, and return their mean loss."""
        own = _own(work)
        first = _sequences(order.assignment, order.round)[0]
        if first not in own.trained:  # the validator names held sequences first, so it holds no more
            own.trained.clear()
        return self._continue(order, work)

    def _continue(self, order: Order, work: Work) -> float:
        """Move the miner's own weights onto the newest broadcast ones, and take the inner steps on `work.windows`.

        Sequences that have had their step are only computed again for the work log. Returns the mean loss of all.
        """
        own = _own(work)
        broadcast = work.on_host or work.model.weights
        own.follow(broadcast, work.held or order.parent, self.miner_optimizer(order), order.model.spec())
        # The miner may have been late, or have dropped a head start that did not fit the order. The work log then needs
        # the gradients of these windows again, at weights that an audit knows, but the weights have had their steps.
        done = work.early
        sequences = _sequences(order.assignment, order.round)[done : done + len(work.windows)]
        stepped = list(takewhile(own.trained.__contains__, sequences))
        repeated = work.windows[: len(stepped)]
        losses = 0.0
        if len(repeated):
            if work.name_weights:
                work.name_weights(own.parent, None, 0.0)
            with own.giving_way(broadcast, work.out):
                losses += repeated.weight * work.strategy(work.model, repeated, out=work.out, stop=work.stop).loss
        if len(repeated) < len(work.windows):
            losses += self._train(order, work, skipped=len(repeated))
        return losses / (work.windows.weight or 1.0)

    def _train(self, order: Order, work: Work, *, skipped: int) -> float:
        """Take the inner steps on `work.windows[skipped:]`; return the sum of each step's loss times `Batch.weight`."""
        own = _own(work)
        model = work.model
        bound = model.weights
        broadcast = work.on_host or bound
        gradient = work.out if work.out.device == bound.device else bound.empty_like()
        windows = work.windows[skipped:]
        done = work.early + skipped
        parts = windows.split([end - done for end in self.part_ends(order) if done < end < done + len(windows)])
        lr = stream_request(order).lr
        reach = self.reach(order)

        def batches() -> "Iterator[tuple[Batch, float]]":
            """Yield each step's sequences once the model has the weights at which their gradient is taken."""
            for part in parts:
                if work.name_weights:
                    state = own.round_off(own.make_room(broadcast, gradient), reach)
                    work.name_weights(own.parent, state, reach)
                yield part, lr

        def at_rounded(model: "Network", batch: "Batch", *, out: "FlatState", stop: threading.Event) -> "Result":
            """Compute a gradient, and give the optimizer its weights back."""
            result = work.strategy(model, batch, out=out, stop=stop)
            own.restore()
            return result

        sequences = _sequences(order.assignment, order.round)
        losses = 0.0
        model.bind(own.rounded if work.name_weights else own.optimizer.weights)
        strategy = at_rounded if work.name_weights else work.strategy
        try:
            steps = take_steps(
                model, batches(), strategy=strategy, optimizer=own.optimizer, gradient=gradient, stop=work.stop
            )
            for part, step in zip(parts, steps, strict=True):
                losses += part.weight * step.loss
                own.trained.update(sequences[done : done + len(part)])
                done += len(part)
        finally:
            own.restore()
            model.bind(bound)
        return losses

    def miner_optimizer(self, order: Order) -> Optimizer:
        """Return the settings of the inner optimizer that `order` states. Raises ProtocolError."""
        request = stream_request(order)
        return replace(
            stated_optimizer(order) or Optimizer(),
            name=request.optimizer,
            momentum=request.momentum,
            beta2=request.beta2,
            weight_decay=request.weight_decay,
        )

    def most_ahead(self, order: Order) -> int:
        """Return how many sequences may be trained on before `order` arrives: all of them."""
        return order.n_windows

    def patience(self, order: Order) -> float | None:
        """Return how many seconds after the arrival of `order` a miner waits for the new weights; None: without limit.

        The limit holds only for a miner that has taken all steps of `order` ahead.
        """
        seconds = stream_request(order).patience
        return None if seconds is UNSET else seconds

    def part_ends(self, order: Order) -> list[int]:
        """Return for each inner step of `order` the number of sequences that are done after it."""
        steps = self.order_steps(order)
        size, longer = divmod(order.n_windows, steps)
        return [step * size + min(step, longer) for step in range(1, steps + 1)]

    def order_steps(self, order: Order) -> int:
        """Return the number of inner steps that `order` states, but at most one for each sequence."""
        return min(stream_request(order).steps, order.n_windows)

    def unsent_steps(self, order: Order) -> int:
        """Return how many local steps a miner may not have sent yet: an order's steps times the number of fragments."""
        return self.fragment(order).parts[0].count * self.order_steps(order)

    def reach(self, order: Order) -> float:
        """Return the learning rate times the unsent steps, also those of the next order, as a value of fp32.

        No optimizer moves a weight by much more than its learning rate in a step.
        """
        request = stream_request(order)
        steps = self.fragment(order).parts[0].count * max(request.steps, request.next_steps)
        (reach,) = struct.unpack("f", struct.pack("f", min(request.lr * steps, _MAX_REACH)))
        return float(reach)

    def following(self, order: Order) -> Order | None:
        """Return the next round's order as `order` announces it, with its inner steps; None if it announces none."""
        ahead = order.ahead
        request = stream_request(order)
        if ahead is None:
            return None
        stream = to_builtins(structs.replace(request, steps=request.next_steps))
        settings = {"stream": stream, "optimizer": (order.ext or {}).get("optimizer")}
        return structs.replace(ahead, ext={**(ahead.ext or {}), **settings})

    def fragment(self, order: Order) -> Fragment:
        """Return the fragment that the answer to `order` covers.

        Raises Refused(unsupported_codec) unless the order names exactly one answer codec, which is a fragment's.
        """
        fragment = Fragment.named(order.answer_codecs[0])
        if fragment is None or len(order.answer_codecs) > 1:
            raise Refused(Reason.UNSUPPORTED_CODEC, "the answer to streaming local steps is one fragment")
        return fragment

    def prepare_step(self, optimizer: "ServerOptimizer", aggregate: "FlatState", plan: PlanRecord | None) -> float:
        """Prepare the outer step for the `aggregate` of the pseudo-gradients, and return the aggregate's norm."""
        stream = _stream(plan)
        return optimizer.prepare_outer(aggregate, stream.update, stream.momentum, stream.outer_rate)

    def update_codec(self, config: RunConfig, plan: PlanRecord | None) -> str:
        """Return the name of the codec in which miners get the outer step's change of the round's fragment."""
        return _stream(plan).update.name

    def server_rate(self, rate: float) -> float:
        """Return 1 as the factor on the outer step, because the miners have applied the scheduled `rate`."""
        return 1.0


def _stream(plan: PlanRecord | None) -> StreamRecord:
    if not (plan and plan.streaming):
        raise ValueError("the plan is not for streaming")
    return plan.streaming


def _own(work: Work) -> "OwnWeights":
    if work.own is None:
        raise Refused(Reason.UNSUPPORTED_STRATEGY, "no weights of its own for local steps")
    return work.own


@lru_cache(maxsize=2)  # every step needs them, and an order may have a thousand steps
def _sequences(text: Assignment, round: int) -> tuple[Hashable, ...]:
    """Return an identifier for each sequence that an order assigns, by which a repeated one is recognised.

    The sequences of a slot are never assigned again, so their identifier includes the `round`.
    """
    if text.sequences:
        return tuple(
            (text.manifest, buffer, place) for buffer, start, stop in text.sequences for place in range(start, stop)
        )
    return tuple((text.manifest, round, text.slot, place) for place in range(sum(map(len, text.windows))))


def _damping(config: RunConfig) -> dict[str, object]:
    """Return the miners' default `eps` if the model is mostly a whitened embedding; otherwise nothing.

    A token that a miner has not seen has a tiny gradient, which Adam would enlarge to a full step. Such steps undo what
    the other miners learn about it. Epsilon damps them; like a rare token's gradient, it falls with the batch size.
    """
    if config.optimizer.name != "muon_whitened" or not MOSTLY_EMBEDDING.holds(config):
        return {}
    return {"eps": _EPS_TOKENS / config.optimizer.batch}


def _request(optimizer: Optimizer, stream: StreamRecord, rate: float) -> StreamRequest:
    """Return the inner steps that orders ask for: the run's `optimizer` and `rate`, adapted to the outer step."""
    # A momentum m remembers about 1 / (1 - m) steps, which must not reach back beyond the last pass over the fragments.
    # With fewer fragments than usual, a shorter memory would cost more than it helps.
    max_momentum = max(0.0, 1 - 1 / (_MEMORY * max(FRAGMENTS, stream.fragments) * stream.steps))
    return StreamRequest(
        steps=stream.steps,
        next_steps=stream.next_steps,
        lr=rate,
        optimizer=cast("OptimizerName", optimizer.name),
        momentum=min(optimizer.momentum, max_momentum),
        beta2=optimizer.beta2,
        weight_decay=optimizer.weight_decay * weight_decay_factor(stream),
        patience=stream.patience,
    )
