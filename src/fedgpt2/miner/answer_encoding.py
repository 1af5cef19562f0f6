"""Encode a miner's gradient, with its loss and work log, as the answer to an order. Blocking."""

from dataclasses import dataclass
from typing import Protocol

import torch

from fedgpt2.miner.order_checks import answer_codec
from fedgpt2.model.flat_state import FlatState
from fedgpt2.network.link.blobs import Blob
from fedgpt2.network.link.shared_memory.answers import SharedAnswers
from fedgpt2.protocol.messages import BlobRef, Contribution, Order
from fedgpt2.protocol.step_log import StepLog
from fedgpt2.protocol.work_log import Sketches, log_request, with_log
from fedgpt2.training.codec import Scratch
from fedgpt2.types import WorkId


@dataclass(frozen=True)
class ComputeResult:
    """What a miner reports about its computation: mean loss (nats per token), tokens computed, seconds."""

    loss: float
    tokens: int
    seconds: float
    log: Sketches | None = None  # if the order asks for a work log
    targets: int = 0  # over which `loss` is the mean
    steps: StepLog | None = None  # if the order also asks for the states of the steps


class AnswerEncoder(Protocol):
    """Turns a gradient into the answer to an order. `simulate.hostile_process` implements it for hostile miners."""

    def encode(
        self, order: Order, work_id: WorkId, result: ComputeResult, gradient: FlatState
    ) -> tuple[Contribution, Blob]:
        """Return the message to be signed, and the encoded gradient as a blob. Called in the compute thread.

        `gradient` is on the miner's device. The blob may be a view of it; it stays unchanged while the answer is kept.
        """
        ...


class HonestEncoder:
    """Encodes the gradient on its device, with the order's codec. On a CPU, fp32 is sent without a copy."""

    def __init__(self, answers: SharedAnswers | None = None) -> None:
        """`answers` shares the results with validators on this machine."""
        self._answers = answers
        self._scratch = Scratch()

    def encode(
        self, order: Order, work_id: WorkId, result: ComputeResult, gradient: FlatState
    ) -> tuple[Contribution, Blob]:
        """See `AnswerEncoder`."""
        codec = answer_codec(order, gradient.schema)
        shared = self._answers.scratch_for(order.sender) if self._answers else None
        body = codec.encode(gradient.schema, gradient.flat, shared or self._scratch)
        header = (
            body.header if result.log is None else with_log(body.header, result.log, step_entries(order, result.steps))
        )
        data = body.data
        if self._answers:
            data = self._answers.announce(order.sender, work_id, codec.name, header, data)
        blob = Blob.of(codec.name, header, data, threads=torch.get_num_threads())
        return describe(order, work_id, result, blob.ref), blob


def step_entries(order: Order, steps: StepLog | None) -> dict[str, str]:
    """Return the entries of an answer's header for the log of its `steps`; none without one."""
    request = log_request(order)
    return steps.entries(request) if steps and request else {}


def describe(order: Order, work_id: WorkId, result: ComputeResult, blob: BlobRef) -> Contribution:
    """Return the contribution that answers `order` with `blob`."""
    return Contribution(
        run_id=order.run_id,
        round=order.round,
        work_id=work_id,
        parent=order.parent,
        sender=order.receiver,
        receiver=order.sender,
        blob=blob,
        claimed_loss=result.loss,
        tokens=result.tokens,
        seconds=result.seconds,
    )
