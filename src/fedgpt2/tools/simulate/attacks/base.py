"""The interface of attacks: what hostile miners know of a round, and what they send.

Simulated hostile miners know more than real ones could: the aggregation rule, the last aggregate and, before they
answer, all honest gradients of the same round. So a defence that works against them also works against real ones.

Letters: h honest miners, f hostile ones, d parameters.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, Protocol

import msgspec
import torch
from jaxtyping import Float32
from torch import Tensor

from fedgpt2.batch import Batch, BatchLike
from fedgpt2.errors import PeerError
from fedgpt2.miner.answer_encoding import ComputeResult, describe, step_entries
from fedgpt2.miner.order_checks import answer_codec
from fedgpt2.model.tokenizer.gpt2 import GPT2_TOKENIZER
from fedgpt2.model.tokenizer.interface import Tokenizer, Tokens
from fedgpt2.network.link.blobs import Blob
from fedgpt2.protocol.messages import Contribution, Order
from fedgpt2.protocol.step_log import NO_DISTANCE, LoggedStep, StepLog, folded
from fedgpt2.protocol.work_log import Sketches, log_request, with_log
from fedgpt2.tools.simulate.attacks.noise import NoisePool
from fedgpt2.types import Digest, WorkId
from fedgpt2.validator.aggregation.pipeline import Pipeline

Gradients = Callable[[Tensor, Tokens], Tensor]  # weights [d], windows -> their mean gradient, a new tensor [d]
Shortcut = Callable[[Gradients, Tensor, Tokens], Tensor]  # true gradients, weights, windows -> what a cheat uses


class Logged(NamedTuple):
    """A miner's answer [d], and its work log if the order asks for one."""

    row: Tensor
    log: Sketches | None


@dataclass(frozen=True)
class Submission:
    """The body and the `parent` that one hostile miner sends; the rest of its contribution is correct."""

    header: bytes  # length prefix and JSON header of a safetensors body
    data: memoryview  # the rest of the body
    codec: str
    parent: Digest  # digest of the weights at which the miner claims to have computed the gradient


@dataclass(frozen=True)
class RoundView:
    """What the hostile miners know of a round."""

    round: int
    orders: tuple[Order, ...]  # one per hostile miner, in the same sequence every round; fewer if some get no order
    weights: Float32[Tensor, " d"]  # the broadcast weights; valid only in this round
    before: Float32[Tensor, " d"] | None  # the broadcast weights of the previous round
    aggregate: Float32[Tensor, " d"] | None  # the last aggregate, before clipping; None until there is one
    shares: tuple[float, ...]  # each hostile miner's share of the last aggregate; 0 if it was refused
    honest: Callable[[], Float32[Tensor, "h d"]]  # returns the honest gradients of this round; read-only
    gradient: Callable[[Float32[Tensor, " d"], Tokens], Float32[Tensor, " d"]]  # weights, windows -> a new tensor
    windows: Callable[[int], Tokens]  # i -> windows assigned to hostile miner i, [n, seq_len + 1]
    pipeline: Pipeline  # the run's aggregation rule
    pool: NoisePool  # for `noise`
    rng: torch.Generator  # seeded by run and round
    tokenizer: Tokenizer = GPT2_TOKENIZER
    # i, shortcut -> the result of hostile miner i's order, with the shortcut for each part; only in simulations
    work: Callable[[int, Shortcut | None], Logged] | None = None
    steps: Callable[[int], StepLog | None] = lambda _i: None  # i -> the log of the steps that `work` has taken

    @property
    def f(self) -> int:
        """Number of hostile miners that have an order in this round."""
        return len(self.orders)

    def noise(self) -> Sequence[Float32[Tensor, " d"]]:
        """Draw white noise of norm about 1 for each hostile miner; read-only."""
        return self.pool.draw(self.f, self.weights.numel(), self.rng)

    def defence(self, rows: Float32[Tensor, "n d"], f: int) -> Float32[Tensor, " d"]:
        """Return the aggregate of `rows` by the run's rule, for `f` hostile ones."""
        out = rows.new_empty(rows.shape[1])
        self.pipeline(list(rows), None, f, out)
        return out


class Attack(Protocol):
    """Decides what all hostile miners of a run send. It may keep state between rounds."""

    def __call__(self, view: RoundView) -> Sequence[Float32[Tensor, " d"] | Submission | PeerError]:
        """Return what each hostile miner sends, in the order of `view.orders`.

        A gradient is encoded with the order's codec; a Submission is sent unchanged; for an error, nothing is sent.
        """
        ...


@dataclass(frozen=True)
class LoggedAttack:
    """An `Attack` whose miners send work logs. Those of any other attack send none."""

    send: Callable[[RoundView], Sequence[Logged]]

    def __call__(self, view: RoundView) -> Sequence[Submission]:
        """Encode each answer with its log."""
        sent = []
        for i, (order, (row, log)) in enumerate(zip(view.orders, self.send(view), strict=True)):
            body = encode(order, row)
            if log is not None:
                steps = view.steps(i) or _one_step(order, log)
                body = replace(body, header=with_log(body.header, log, step_entries(order, steps)))
            sent.append(body)
        return sent


def _one_step(order: Order, log: Sketches) -> StepLog | None:
    """Return the claim that all of `log` was computed at the order's weights; None if the order asks for no states."""
    request = log_request(order)
    if not (request and request.states):
        return None
    return StepLog([LoggedStep(order.n_windows, 0.0, order.parent, NO_DISTANCE)], folded(log))


def submissions(attack: Attack, view: RoundView) -> list[Submission | PeerError]:
    """Run the attack, and encode the gradients among its results."""
    sent = zip(view.orders, attack(view), strict=True)
    return [encode(order, each) if isinstance(each, Tensor) else each for order, each in sent]


def encode(order: Order, row: Float32[Tensor, " d"]) -> Submission:
    """Encode the gradient `row` with the order's codec; in fp32, the result shares the memory of `row`."""
    schema = order.model.schema()
    codec = answer_codec(order, schema)
    body = codec.encode(schema, row)
    return Submission(body.header, body.data, codec.name, Digest(order.parent))


def answer(order: Order, name: WorkId, result: ComputeResult, sent: Submission) -> tuple[Contribution, Blob]:
    """Return the message (`Contribution`) that announces the submission's body, and this body as a `Blob`."""
    blob = Blob.of(sent.codec, sent.header, sent.data, threads=torch.get_num_threads())
    return msgspec.structs.replace(describe(order, name, result, blob.ref), parent=sent.parent), blob


def with_marks(windows: BatchLike, assigned: Sequence[Batch]) -> Batch:
    """Give each row that is an `assigned` sequence, or the beginning of one, that one's loss mask and boundaries.

    So attacks and behaviours, which handle arrays of token ids, work in runs with masks.
    Other rows are plain text. A `Batch` is returned as it is.
    """
    if isinstance(windows, Batch) or not assigned[0].is_masked:
        return Batch.of(windows)
    plain = Batch(windows)
    known = Batch.join(assigned).prefix(plain.seq_len)
    rows = {tuple(tokens): row for row, tokens in enumerate(known.tokens.tolist())}
    found = [rows.get(tuple(tokens)) for tokens in windows.tolist()]
    return Batch.join([plain[[i]] if row is None else known[[row]] for i, row in enumerate(found)])
