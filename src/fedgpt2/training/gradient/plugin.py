"""The gradient strategy that calls a function which the miner's operator has written.

`--gradient.plugin package.module:function` names the function. It may use any framework (see
examples/plugin_gradient.py) and has this signature:

    function(weights: dict[str, np.ndarray], tokens: np.ndarray, shape: ModelShape)
        -> tuple[dict[str, np.ndarray], float]

`weights`: read-only fp32 arrays, named as in `ModelShape.schema()`. `tokens`: n windows of l tokens, int64 [n, l];
the model reads the first l - 1 tokens of a window and predicts the last l - 1. The function returns the mean gradient,
with the names and shapes of the weights, and the mean loss (nats per token).

A function with the decorator `fedgpt2.batch.takes_batch` gets a `Batch` in place of `tokens`. It has at least one
target, and both means are over the targets. Only such a function can take part in a run with masks.

It runs in a process of its own, which is killed if the validator's order is cancelled or its time is over.
"""

import json
import os
import socket
import threading
import weakref
from collections.abc import Callable

import msgspec
import torch

from fedgpt2.batch import Batch, BatchLike
from fedgpt2.config import Gradient
from fedgpt2.errors import Reason, Refused, UsageError
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import Network
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.system.launch.child import Child, python_command, with_same_imports
from fedgpt2.training.gradient.plugin_process import HEAD
from fedgpt2.training.gradient.strategy import Result, check_stop, masks_refused

_CHECK_SECONDS = 0.05  # between two checks of `stop`
_NOTHING = memoryview(b"")


class Plugin:
    """A `Strategy` that runs the operator's gradient function in another process."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._host: dict[str, FlatState] = {}
        self._start(threading.Event())

    @classmethod
    def build(cls, config: Gradient, _device: torch.device) -> "Plugin":
        """Load the function that `--gradient.plugin` names. Raises UsageError if that fails."""
        try:
            return cls(config.plugin)
        except Refused as error:
            raise UsageError(error.detail) from error

    def __call__(self, model: Network, windows: BatchLike, *, out: FlatState, stop: threading.Event) -> Result:
        """See `Strategy`."""
        check_stop(stop)
        if not self._kill.alive:
            self._start(stop)
        batch = Batch.of(windows)
        if batch.is_masked and not self.takes_masks:
            raise masks_refused(self._name)
        if not batch.n_targets:
            out.flat.zero_()
            return Result(0.0, batch.n_tokens)
        request = {"shape": msgspec.to_builtins(model.shape), "windows": batch.tokens.shape, "masked": batch.is_masked}
        head = json.dumps(request).encode().ljust(HEAD)
        weights, gradient = self._on_host("weights", model.weights), self._on_host("gradient", out)
        weights.copy_(model.weights)  # does nothing on the CPU
        tokens = batch.marked().tobytes()
        loss = self._ask(stop, head, weights.memory(), tokens, array=gradient.memory())["loss"]
        out.copy_(gradient)
        return Result(loss, batch.n_tokens)

    def _on_host(self, role: str, state: FlatState) -> FlatState:
        """Return `state` if it is on the CPU; otherwise a buffer of its size there, the same in every round."""
        if state.device.type == "cpu":
            return state
        if role not in self._host or self._host[role].schema != state.schema:
            self._host[role] = FlatState(state.schema)
        return self._host[role]

    def _start(self, stop: threading.Event) -> None:
        """Start the process; its first message says whether it has loaded the function."""
        self._socket, theirs = socket.socketpair()
        self._socket.settimeout(_CHECK_SECONDS)
        command = python_command("fedgpt2.training.gradient.plugin_process", self._name, str(theirs.fileno()))
        environment = with_same_imports(os.environ) | {"OMP_NUM_THREADS": str(torch.get_num_threads())}
        with theirs:
            child = Child(command, environment=environment, descriptors=[theirs.fileno()])
        self._kill = weakref.finalize(self, _kill, child, self._socket)
        self.takes_masks = bool(self._ask(stop)["takes_masks"])

    def _ask(
        self, stop: threading.Event, *request: bytes | memoryview, array: memoryview = _NOTHING
    ) -> dict[str, float | bool]:
        """Send a request and return the answer's JSON head; write the numbers that follow the head to `array`.

        Raises Refused, after killing the process: `cancelled` soon after `stop` is set, `compute_failed` if the
        function or its process fails.
        """
        head = memoryview(bytearray(HEAD))
        try:
            for part in request:
                self._transfer(self._socket.send, memoryview(part), stop)
            self._transfer(self._socket.recv_into, head, stop)
            answer: dict[str, float | bool] = json.loads(bytes(head))
            if "failure" in answer:
                raise Refused(Reason.COMPUTE_FAILED, str(answer["failure"]), public=PublicDetail.PLUGIN_FAILED)
            self._transfer(self._socket.recv_into, array, stop)
        except Refused:
            self._kill()
            raise
        return answer

    def _transfer(self, function: Callable[[memoryview], int], left: memoryview, stop: threading.Event) -> None:
        """Call `function`, which sends or receives, until all bytes of `left` are transferred."""
        while left:
            check_stop(stop)
            try:
                count = function(left)
            except TimeoutError:
                continue
            except ConnectionError:
                count = 0
            if not count:
                detail = f"{self._name}: its process has ended"
                raise Refused(Reason.COMPUTE_FAILED, detail, public=PublicDetail.PLUGIN_FAILED)
            left = left[count:]


def _kill(child: Child, connection: socket.socket) -> None:
    child.close()
    connection.close()
