"""What the training core (`miner.core`) works with: the device and its model, and the encoder of answers. Blocking."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Protocol

import torch

from fedgpt2.errors import DeviceError, Reason, Refused, SetupError
from fedgpt2.miner.kept_states import KeptStates
from fedgpt2.miner.orders import answer_codec
from fedgpt2.model.hardware import check_alive, first_line, out_of_memory, release_after, select
from fedgpt2.model.network import Network, build_network
from fedgpt2.model.state import FlatState
from fedgpt2.network.link.blobs import Blob
from fedgpt2.network.link.shared.channel import SharedAnswers
from fedgpt2.protocol.messages import BlobRef, Contribution, Order
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.protocol.work_log import Sketches, StepLog, log_request, with_log
from fedgpt2.system.storage.mps import one_at_a_time
from fedgpt2.training.codec import Scratch
from fedgpt2.training.gradient.strategy import Exact, Strategy
from fedgpt2.types import ModelShape, WorkId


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
    """Turns a gradient into the answer to an order. `simulate.hostile` implements it for hostile miners."""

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
        if self._answers:  # before the digest, which takes as long as the validator's step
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


@dataclass
class KeptModel:
    """A model that is kept, so that all orders use the same memory for logits. Simulated miners share one."""

    network: Network | None = None
    untouched: bool = False  # whether the strategy is known to leave the parameters alone, as `Exact` does


@dataclass
class Trainer:
    """What a miner computes with, in all its runs."""

    device: torch.device
    strategy: Strategy
    writes_log: bool = False  # whether the miner offers a work log
    takes_steps: bool = True  # whether it offers the algorithms in which miners step an optimizer
    model: KeptModel = field(default_factory=KeptModel)
    states: KeptStates = field(default_factory=KeptStates)  # of the steps that the logs of its answers name

    @contextmanager
    def using_device(self) -> Iterator[None]:
        """Context for all work of an order on the device; it turns torch's errors into Refused(compute_failed).

        Raises DeviceError instead if the device no longer computes: only a new process can use it again.
        """
        try:
            select(self.device)
            with one_at_a_time():
                yield
        except (MemoryError, RuntimeError) as error:  # torch raises RuntimeError if a device is out of memory
            check_alive(self.device)
            detail = f"{type(error).__name__}: {first_line(error)}"
            if isinstance(error, torch.OutOfMemoryError):
                remedy = "give this miner another --device, or move what shares the GPU, such as a validator"
                detail = f"{self.device} is out of memory: {remedy}"
            if not out_of_memory(error):
                raise Refused(Reason.COMPUTE_FAILED, detail) from error
            release_after(error, self.device)
            raise Refused(Reason.COMPUTE_FAILED, detail, public=PublicDetail.OUT_OF_MEMORY) from error

    def model_with(self, shape: ModelShape, weights: FlatState) -> Network:
        """Return the model on the device, bound to these weights."""
        kept = self.model
        weights = weights.to(self.device)
        if kept.network is None or kept.network.shape != shape:
            try:
                kept.network = build_network(shape, weights)
            except DeviceError:
                raise
            except SetupError as error:  # the miner goes on, since it may have other validators
                raise Refused(Reason.UNSUPPORTED_MODEL, str(error), public=PublicDetail.CANNOT_BUILD) from error
        # binding takes milliseconds, in which a GPU is idle; a plugin may have changed the parameters
        bound = kept.network.weights is weights and (kept.untouched or isinstance(self.strategy, Exact))
        return kept.network if bound else kept.network.bind(weights)
