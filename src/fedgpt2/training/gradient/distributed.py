"""Compute each gradient in several processes, one for each GPU; see `process_group` for how they are connected.

The process with rank 0 runs the miner, the others only compute. For each gradient, rank 0 divides the windows of text
by the speed of the processes, and sends them the weights. Each process computes the mean gradient over its windows. The
sum of these gradients, weighted by the number of targets, arrives at rank 0.
"""

import math
import threading
import time
from collections.abc import Iterable, Sequence
from multiprocessing.connection import Connection, wait
from typing import cast

import numpy as np
import torch
import torch.distributed as dist
from jaxtyping import Float32
from msgspec import Struct, msgpack
from torch import Tensor

from fedgpt2.batch import MARKED, Batch, BatchLike, mean_over_targets
from fedgpt2.errors import PeerError, Reason, Refused, SetupError
from fedgpt2.model.device.failures import check_alive, first_line, out_of_memory
from fedgpt2.model.device.memory import trim_heap_if_due
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import Network, build_network
from fedgpt2.protocol.public_detail import PublicDetail, public_detail
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.load_balance import Balance
from fedgpt2.training.gradient.process_group import Processes, transfer
from fedgpt2.training.gradient.sketch import Sketcher
from fedgpt2.training.gradient.strategy import Queue, Result, Strategy, check_stop, for_batches, obeys_masks
from fedgpt2.training.gradient.work_log_writer import sketched
from fedgpt2.types import ModelShape

_CHECK_SECONDS = 0.05  # between two checks of `stop`
_STOP_SECONDS = 60.0  # time for the other processes to end a computation after it was cancelled or has failed elsewhere

# After a `_Task`, rank 0 sends one of these messages. If it arrives during the computation, it cancels that.
_ADD = b"add"  # add up the gradients now
_SKIP = b"skip"  # the gradients are not needed
_READY = b"ready"  # of another process, when it has built a new model


class _Log(Struct, frozen=True):
    """What a process has to sketch."""

    seed: str
    round: int
    pieces: list[int]  # for each of its windows, the number of the piece to which it belongs


class _Task(Struct, frozen=True):
    """What a process has to compute. The weights follow by broadcast."""

    shape: ModelShape
    parameters: int  # their number
    windows: bytes  # `Batch.marked`
    masked: bool
    length: int  # tokens of a window
    share: float  # weight of this process's gradient in the sum
    log: _Log | None = None
    usual: int = 0  # see `Batch`


class _PartResult(Struct, frozen=True):
    """What a process has computed: see `Result`. If it has failed, `reason` and `detail` say why."""

    loss: float = 0.0
    tokens: int = 0
    targets: int = 0
    reason: Reason | None = None
    detail: str = ""
    public: PublicDetail | None = None
    seconds: float = 0.0
    sketches: dict[int, list[float]] = {}  # of its share of each piece


class Distributed:
    """A `Strategy` for rank 0 that uses all processes. Each computes its part with a strategy of its own."""

    def __init__(self, strategy: Strategy, processes: Processes, *, alone: int = 0) -> None:
        """`strategy`: that of rank 0, which computes a gradient of up to `alone` windows by itself.

        With adapters it does so only for one window: they are small, so dividing the work always pays.
        """
        self.takes_masks = obeys_masks(strategy)
        self._alone = alone
        self._strategy = for_batches(strategy)
        self._processes = processes
        self._balance = Balance(processes.size)
        self._loaded: ModelShape | None = None  # the model that the other processes have

    def __call__(self, model: Network, windows: BatchLike, *, out: FlatState, stop: threading.Event) -> Result:
        """See `Strategy`. Also raises SetupError if another process has ended or does not respond."""
        windows = Batch.of(windows)
        if self._is_for_one(model, windows):
            return self._strategy(model, windows, out=out, stop=stop)
        sizes = self._sizes(model, len(windows))
        return _together(self._divide(model, windows, sizes, [None] * len(sizes), out, stop))

    def queue(self, model: Network, out: FlatState, stop: threading.Event, tokens_left: float = math.inf) -> Queue:
        """See `Exact.queue`. The host waits for each gradient that is divided, since it measures the devices."""
        own = self._strategy.queue(model, out, stop, tokens_left) if isinstance(self._strategy, Exact) else None

        def compute(batch: Batch) -> float | Tensor:
            return own(batch) if own and self._is_for_one(model, batch) else self(model, batch, out=out, stop=stop).loss

        return compute

    def _is_for_one(self, model: Network, windows: Batch) -> bool:
        return 0 < len(windows) <= (min(1, self._alone) if model.shape.lora else self._alone)

    def sketched(
        self, model: Network, pieces: Sequence[Batch], sketcher: Sketcher, *, out: FlatState, stop: threading.Event
    ) -> tuple[Result, Float32[Tensor, "p k"]]:
        """See `work_log_writer.sketched`. Each process sketches its own windows, so gradients are added up once."""
        numbers = np.repeat(np.arange(len(pieces)), [len(piece) for piece in pieces])
        sizes = self._sizes(model, len(numbers))
        shares = np.split(numbers, np.cumsum(sizes[:-1]))
        logs = [_Log(sketcher.seed, sketcher.round, share.tolist()) for share in shares]
        results = self._divide(model, Batch.join(pieces), sizes, logs, out, stop)
        sums = []
        for number in range(len(pieces)):
            found = sorted(each.sketches[number] for each in results if number in each.sketches)  # whoever came first
            sums.append(torch.tensor(found).sum(0))
        return _together(results), torch.stack(sums)

    def _sizes(self, model: Network, windows: int) -> list[int]:
        """Return the windows of each process. On CPUs they are equal, so that a run repeats to the bit."""
        balance = Balance(self._processes.size) if model.device.type == "cpu" else self._balance
        return balance.divide(windows)

    def _divide(
        self,
        model: Network,
        windows: Batch,
        sizes: Sequence[int],
        logs: Sequence[_Log | None],
        out: FlatState,
        stop: threading.Event,
    ) -> list[_PartResult]:
        """Let each process compute its entries of `sizes` and `logs`, and write the mean gradient to `out`."""
        check_stop(stop)
        if not len(windows):
            raise Refused(Reason.COMPUTE_FAILED, "no sequences to compute on")
        began = time.monotonic()
        own, *others = windows.split(np.cumsum(sizes[:-1]).tolist())
        targets = max(1, windows.n_targets)
        # first, because the others would wait for a rank 0 that has no memory
        gradient = out if out.device == model.device else model.weights.empty_like()
        if any(sizes[1:]):
            self._send(model, others, logs[1:], targets)
            results = self._gather(_compute(self._strategy, model, own, logs[0], gradient, stop), stop)
            _add_up(gradient, own.n_targets / targets)
            gradient.flat[0].item()  # NCCL returns before the sum has arrived
        else:
            results = [_compute(self._strategy, model, own, logs[0], gradient, stop), *[_PartResult()] * len(others)]
            _check_results(results, stop)
        if gradient is not out:
            out.copy_(gradient)
        self._balance.note(sizes, [result.seconds for result in results], time.monotonic() - began)
        return results

    def _send(self, model: Network, parts: list[Batch], logs: Sequence[_Log | None], total: int) -> None:
        """Send each of the other processes its part of a batch with `total` targets, and the weights."""
        weights = model.weights.flat
        with transfer():
            for connection, part, log in zip(self._processes.connections, parts, logs, strict=True):
                words = part.marked().astype(MARKED).tobytes()
                share = part.n_targets / total
                task = _Task(model.shape, len(weights), words, part.is_masked, part.seq_len + 1, share, log, part.usual)
                connection.send_bytes(msgpack.encode(task))
            if model.shape != self._loaded:  # a large base may take longer to load than a broadcast may wait
                for connection in self._processes.connections:
                    connection.recv_bytes()
                self._loaded = model.shape
            dist.broadcast(weights, 0)

    def _gather(self, own: _PartResult, stop: threading.Event) -> list[_PartResult]:
        """Wait for the results of all processes, and tell the others to add up the gradients.

        If one has failed or `stop` is set, tell them to stop instead, wait until they have, and raise Refused.
        """
        results = {0: own}
        size = self._processes.size
        while not (failed := stop.is_set() or any(each.reason for each in results.values())) and len(results) < size:
            results |= self._receive()
        self._processes.tell(_SKIP if failed else _ADD)
        end = time.monotonic() + _STOP_SECONDS
        while len(results) < size:
            if time.monotonic() > end:
                raise SetupError(f"another process of this miner did not stop within {_STOP_SECONDS:g} s")
            results |= self._receive()
        if failed:
            _check_results(results.values(), stop)  # in the order of their arrival, so the first cause is raised
        return [results[place] for place in range(size)]

    def _receive(self) -> dict[int, _PartResult]:
        """Return the results that have arrived, by the place of their process; or wait a moment for the first."""
        connections = self._processes.connections
        with transfer():
            ready = cast("list[Connection]", wait(connections, _CHECK_SECONDS))
            return {1 + connections.index(each): msgpack.decode(each.recv_bytes(), type=_PartResult) for each in ready}


def _check_results(results: Iterable[_PartResult], stop: threading.Event) -> None:
    """Raise Refused if `stop` is set, or for the first process that has failed."""
    check_stop(stop)
    for result in results:
        if result.reason:
            raise Refused(result.reason, result.detail, public=result.public)


def _together(results: Sequence[_PartResult]) -> Result:
    tokens = sum(result.tokens for result in results)
    return Result(mean_over_targets((result.loss, result.targets) for result in results), tokens)


def compute_parts(processes: Processes, strategy: Strategy, device: torch.device) -> int:
    """Compute parts of gradients for rank 0 until it ends. Returns the exit code, which is 1 if rank 0 has failed.

    Raises SetupError if a transfer of weights or gradients fails.
    """
    (connection,) = processes.connections
    worker = _Worker(connection, strategy, device)
    try:
        while (message := connection.recv_bytes()) and worker.take_part(msgpack.decode(message, type=_Task)):
            pass
    except (EOFError, ConnectionError):
        return 1
    return 0


class _Worker:
    """A process other than rank 0. All tasks for one model use the same memory for weights, gradient and logits."""

    def __init__(self, connection: Connection, strategy: Strategy, device: torch.device) -> None:
        self._connection = connection
        self._strategy = for_batches(strategy)
        self._device = device
        self._kept: tuple[Network, FlatState] | None = None  # the model and its gradient
        self._tasks = 0

    def take_part(self, task: _Task) -> bool:
        """Compute the part that rank 0 has sent. Returns False if rank 0 has ended meanwhile."""
        model, gradient = self._buffers(task)
        with transfer():
            dist.broadcast(model.weights.flat, 0)
        marked = Batch.from_marked(np.frombuffer(task.windows, MARKED).reshape(-1, task.length), task.usual)
        windows = marked if task.masked else Batch(marked.tokens)
        result = _compute(self._strategy, model, windows, task.log, gradient, _Message(self._connection))
        self._connection.send_bytes(msgpack.encode(result))
        answer = self._connection.recv_bytes()
        if answer == _ADD:
            _add_up(gradient, task.share)
        self._tasks += 1
        trim_heap_if_due(self._tasks)
        return bool(answer)

    def _buffers(self, task: _Task) -> tuple[Network, FlatState]:
        if self._kept is None or self._kept[0].shape != task.shape:
            self._kept = None  # free the old buffers first
            weights = FlatState(task.shape.schema(), torch.empty(task.parameters, device=self._device))
            self._kept = build_network(task.shape, weights), weights.empty_like()
            self._connection.send_bytes(_READY)
        return self._kept


class _Message(threading.Event):
    """An event that is set as soon as a message has arrived."""

    def __init__(self, connection: Connection) -> None:
        super().__init__()
        self._connection = connection

    def is_set(self) -> bool:
        """Whether a message has arrived."""
        return self._connection.poll()


def _compute(
    strategy: Strategy,
    model: Network,
    windows: Batch,
    log: _Log | None,
    gradient: FlatState,
    stop: threading.Event,
) -> _PartResult:
    """Compute the part of this process. A failure is returned, not raised, because the others must know of it.

    Raises DeviceError if the device no longer computes; torchrun then ends all processes.
    """
    if not len(windows):
        gradient.flat.zero_()
        return _PartResult()
    began = time.monotonic()
    try:
        if log is None:
            result = strategy(model, windows, out=gradient, stop=stop)
            return _PartResult(result.loss, result.tokens, windows.n_targets, seconds=time.monotonic() - began)
        numbers, starts = np.unique(log.pieces, return_index=True)
        pieces = windows.split(starts[1:].tolist())
        result, sketches = sketched(strategy, model, pieces, Sketcher(log.seed, log.round), out=gradient, stop=stop)
        by_piece = dict(zip(numbers.tolist(), sketches.tolist(), strict=True))
    except PeerError as error:
        return _PartResult(reason=error.reason, detail=error.detail, public=PublicDetail(public_detail(error)))
    except (MemoryError, RuntimeError) as error:  # torch raises RuntimeError if a device is out of memory
        check_alive(model.device)
        detail = f"{type(error).__name__}: {first_line(error)}"
        public = PublicDetail.OUT_OF_MEMORY if out_of_memory(error) else None
        return _PartResult(reason=Reason.COMPUTE_FAILED, detail=detail, public=public)
    return _PartResult(
        result.loss, result.tokens, windows.n_targets, seconds=time.monotonic() - began, sketches=by_piece
    )


def _add_up(gradient: FlatState, share: float) -> None:
    """Multiply each process's gradient by its share; replace that of rank 0 by the sum. Raises SetupError."""
    with transfer():
        dist.reduce(gradient.flat.mul_(share), 0)
