"""Compute the gradients of simulated miners on a Ray cluster, as many at a time as it has cores.

Each worker computes with as many threads as a simulation in one process would, so the results are the same to the
last bit if the processors are of the same kind.
"""

import threading
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass
from queue import SimpleQueue
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedgpt2.batch import Batch, BatchLike
from fedgpt2.config import Gradient
from fedgpt2.errors import PeerError, Reason, Refused, SetupError, UsageError
from fedgpt2.model.device.selection import prepare
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import Network, build_network
from fedgpt2.registry import plugin_errors
from fedgpt2.training.gradient import registry
from fedgpt2.training.gradient.sketch import Sketcher
from fedgpt2.training.gradient.strategy import Result, check_stop, for_batches
from fedgpt2.training.gradient.work_log_writer import sketched
from fedgpt2.types import ModelShape

_START_SECONDS = 120.0  # for the workers to start
_POLL_SECONDS = 0.2  # between two looks at the stop event


@dataclass(frozen=True)
class _Failure:
    """Why a gradient could not be computed."""

    reason: Reason
    detail: str


class _Worker:
    """A process of the cluster with a model of its own."""

    def __init__(self, shape: ModelShape, settings: Gradient, threads: int) -> None:
        device = prepare("cpu", threads)
        self._model = build_network(shape, FlatState(shape.schema()))
        self._strategy = for_batches(registry.build(settings, device))

    def ready(self) -> None:
        """Return once the process has started."""

    def gradient(
        self, weights: np.ndarray, pieces: Sequence[Batch], sketcher: Sketcher | None
    ) -> tuple[np.ndarray, Result, np.ndarray] | _Failure:
        """Compute the mean gradient of all `pieces`, and their sketches if there is a `sketcher`."""
        out = FlatState(self._model.shape.schema())
        self._model.bind(FlatState(out.schema, torch.tensor(weights)))
        pieces = deepcopy(pieces)  # the arrays that Ray passes are read-only
        stop = threading.Event()
        try:
            if sketcher is None:
                result = self._strategy(self._model, Batch.join(pieces), out=out, stop=stop)
                sketches = torch.empty(0)
            else:
                result, sketches = sketched(self._strategy, self._model, pieces, sketcher, out=out, stop=stop)
        except PeerError as error:  # Ray cannot send it
            return _Failure(error.reason, error.detail)
        return out.flat.numpy(), result, sketches.numpy()


class RayEngine:
    """A `Strategy` that may be called by `parallel` threads at once. A miner's state stays in this process."""

    def __init__(self, shape: ModelShape, settings: Gradient, threads: int) -> None:
        """Connect to the cluster that the environment names (RAY_ADDRESS), or start one on this machine.

        `threads`: of each worker. Raises UsageError if Ray is not installed, SetupError if no worker starts.
        """
        try:
            import ray
        except ImportError:
            raise UsageError("--engine ray needs a library; install it with: pip install ray") from None
        if not ray.is_initialized():
            # Ray raises a bare Exception if its agent is late
            with plugin_errors(lambda what: SetupError(f"--engine ray: Ray does not start ({what}); try `ray start`")):
                ray.init(include_dashboard=False, log_to_driver=False, configure_logging=False)
        self.takes_masks = registry.takes_masks(settings)
        self._ray: Any = ray
        kind: Any = ray.remote(num_cpus=threads)(_Worker)
        count = max(1, int(ray.cluster_resources().get("CPU", 1)) // threads)
        workers = {
            worker.ready.remote(): worker for worker in (kind.remote(shape, settings, threads) for _ in range(count))
        }
        # others may use the cluster, too; then only some of the workers start
        started, missing = ray.wait(list(workers), num_returns=count, timeout=_START_SECONDS)
        for each in missing:
            ray.kill(workers[each])
        if not started:
            raise SetupError(
                f"--engine ray: the cluster has no {threads} free cores on one machine; lower --run.threads"
            )
        try:
            ray.get(started)  # `wait` also returns those that have failed
        except ray.exceptions.RayError as error:
            cause = str(error).strip().rpartition("\n")[2]
            raise SetupError(f"--engine ray: a worker does not start ({cause}); each node needs fedgpt2") from error
        self.parallel = len(started)
        self._free: SimpleQueue[Any] = SimpleQueue()
        for each in started:
            self._free.put(workers[each])

    def __call__(self, model: Network, windows: BatchLike, *, out: FlatState, stop: threading.Event) -> Result:
        """See `Strategy`."""
        return self.sketched(model, [Batch.of(windows)], None, out=out, stop=stop)[0]

    def sketched(
        self,
        model: Network,
        pieces: Sequence[Batch],
        sketcher: Sketcher | None,
        *,
        out: FlatState,
        stop: threading.Event,
    ) -> tuple[Result, Tensor]:
        """See `work_log_writer.sketched`. Without a `sketcher`, the sketches are empty."""
        worker = self._free.get()
        try:
            running = worker.gradient.remote(model.weights.flat.cpu().numpy(), pieces, sketcher)
            while not self._ray.wait([running], timeout=_POLL_SECONDS)[0]:
                check_stop(stop)
            answer = self._ray.get(running)
        finally:
            self._free.put(worker)
        if isinstance(answer, _Failure):
            raise Refused(answer.reason, answer.detail)
        row, result, sketches = answer
        out.flat.copy_(torch.tensor(row))
        return result, torch.tensor(sketches)
