"""The slow steps of an order: compute the gradient, and encode it. They block the calling thread."""

import math
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Protocol

import torch

from fedgpt2.codec import Codec, Scratch, needs_feedback
from fedgpt2.errors import Reason, Refused
from fedgpt2.gradient.log_writer import LogWriter
from fedgpt2.gradient.strategy import Exact, Strategy
from fedgpt2.link.blobs import Blob
from fedgpt2.miner.corpus import Windows
from fedgpt2.miner.local_state import LocalState
from fedgpt2.miner.method import method_for
from fedgpt2.miner.orders import answer_codec
from fedgpt2.model.hardware import check_alive, first_line, select
from fedgpt2.model.network import Network, build_network
from fedgpt2.model.state import FlatState
from fedgpt2.optim.own_weights import OwnWeights
from fedgpt2.protocol.messages import BlobRef, Contribution, Order
from fedgpt2.protocol.work_log import Sketches, with_log
from fedgpt2.storage.mps import one_at_a_time
from fedgpt2.types import ModelShape, WorkId
from fedgpt2.ways import way_of_order

__all__ = ["AnswerEncoder", "ComputeResult", "HonestEncoder", "Trainer", "describe"]


@dataclass(frozen=True)
class ComputeResult:
    """What a miner reports about its computation: mean loss (nats per token), number of target tokens, seconds."""

    loss: float
    tokens: int
    seconds: float
    log: Sketches | None = None  # if the order asks for a work log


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

    def __init__(self, local: LocalState | None = None) -> None:
        """`local`: the state with the residual; pass the same object to `Trainer`."""
        self._scratch = Scratch()
        self._local = local

    def encode(
        self, order: Order, work_id: WorkId, result: ComputeResult, gradient: FlatState
    ) -> tuple[Contribution, Blob]:
        """See `AnswerEncoder`."""
        codec = answer_codec(order, gradient.schema)
        local = self._state_for(order, codec)
        residual = local.residual.flat if local and codec.relative_error else None
        if local and not codec.relative_error:  # the run may have had another codec, which left something out
            gradient.flat.add_(local.residual.flat.to(gradient.device))
            local.residual.flat.zero_()
        values = gradient.flat if residual is None else gradient.flat.to(residual.device)  # simulations: from the CPU
        body = codec.encode(gradient.schema, values, residual, self._scratch)
        header = body.header if result.log is None else with_log(body.header, result.log)
        blob = Blob.of(codec.name, header, body.data, threads=torch.get_num_threads())
        if local:
            local.save(order)
        return describe(order, work_id, result, blob.ref), blob

    def _state_for(self, order: Order, codec: Codec) -> LocalState | None:
        """Return the state before the order's round; None if the answer needs no error feedback."""
        way = way_of_order(order)
        if self._local is None or way.keeps_optimizer:
            return self._local  # `method_for` has begun with it
        if way.keeps_weights or not needs_feedback(codec):  # `OwnWeights` has a residual of its own
            return None
        self._local.begin(order)
        return self._local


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
class Trainer:
    """Computes gradients on the miner's device; `local`: state for local steps, None if it cannot do them."""

    device: torch.device
    strategy: Strategy
    local: LocalState | None = None
    writes_log: bool = False  # whether the miner offers a work log
    _model: Network | None = field(default=None, init=False)

    @contextmanager
    def using_device(self) -> Iterator[None]:
        """Context for all work of an order on the device; it turns torch's errors into Refused(compute_failed).

        Raises DeviceError instead if the device no longer computes: only a new process can use it again.
        """
        try:
            select(self.device)
            if self.local is not None:
                self.local.wait()  # on mps, only one thread at a time may use the device
            with one_at_a_time():
                yield
        except (MemoryError, RuntimeError) as error:  # torch raises RuntimeError if a device is out of memory
            check_alive(self.device)
            raise Refused(Reason.COMPUTE_FAILED, f"{type(error).__name__}: {first_line(error)}") from error

    def compute(
        self,
        order: Order,
        weights: FlatState,
        windows: Windows,
        gradient: FlatState,
        stop: threading.Event,
        log: LogWriter | None = None,
        own: OwnWeights | None = None,
    ) -> ComputeResult:
        """Write the answer for `windows` to `gradient`: their mean gradient, or what the order's way of training asks.

        Raises Refused: cancelled, soon after `stop` is set; compute_failed; unsupported_strategy. Call it within
        `using_device`. `log` gets the sketches; for `own` see `method_for`.
        """
        start = time.monotonic()
        model = self._model_with(order.model, weights.to(self.device))
        method = method_for(order, self.local, log, own)
        loss = method(model, windows, strategy=self.strategy, out=gradient, stop=stop)
        if not math.isfinite(loss):
            raise Refused(Reason.COMPUTE_FAILED, f"the loss is {loss}")
        return ComputeResult(loss, windows.size - len(windows), time.monotonic() - start)

    def _model_with(self, shape: ModelShape, weights: FlatState) -> Network:
        """Return a model with these weights. It is kept, so that all orders use the same memory for logits."""
        if self._model is None or self._model.shape != shape:
            self._model = build_network(shape, weights)
        # binding takes milliseconds, in which a GPU is idle; a plugin may have changed the parameters
        bound = self._model.weights is weights and isinstance(self.strategy, Exact)
        return self._model if bound else self._model.bind(weights)
