"""The process in which a miner's own gradient function runs, so that it can be killed; `plugin.Plugin` starts it.

A message has a head, JSON padded with spaces to HEAD bytes, and then the arrays. This process does not import torch.
"""

import json
import math
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import BinaryIO, cast

import msgspec
import numpy as np

from fedgpt2.batch import Batch
from fedgpt2.errors import UsageError, printable
from fedgpt2.registry import load, plugin_errors
from fedgpt2.types import ModelShape, Schema

HEAD = 8192
_FLAG = "--gradient.plugin"

Function = Callable[[dict[str, np.ndarray], np.ndarray, ModelShape], tuple[dict[str, np.ndarray], float]]


def main(name: str, descriptor: int) -> None:
    """Load the function, then call it for each request; end when the socket is closed, even while the function runs."""
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})  # with which `multiprocessing` ends its workers
    connection = socket.socket(fileno=descriptor)
    threading.Thread(target=_watch, args=(connection,), daemon=True).start()
    stream = cast("BinaryIO", connection.makefile("rwb"))
    try:
        function = load(name, _FLAG)
        if not callable(function):
            raise UsageError(f"{_FLAG} {name}: not a function")
    except UsageError as error:
        _send(stream, {"failure": printable(str(error))})
        return
    takes_masks = bool(getattr(function, "takes_masks", False))
    _send(stream, {"takes_masks": takes_masks})
    while head := stream.read(HEAD):
        request = json.loads(head)
        shape = msgspec.convert(request["shape"], ModelShape)
        weights = {key: _read(stream, np.float32, sizes) for key, sizes in shape.schema().items()}
        marked = Batch.from_marked(_read(stream, np.uint32, request["windows"]))
        tokens = marked.tokens.astype(np.int64)
        batch = Batch(tokens, marked.learnt, marked.starts) if request["masked"] else Batch(tokens)
        compute = partial(function, weights, batch if takes_masks else tokens, shape)
        threading.Thread(target=_answer, args=(stream, name, compute, shape.schema()), daemon=True).start()
    _end()


def _watch(connection: socket.socket) -> None:
    """End if the socket is closed before the first request, even while the function is being loaded."""
    if not connection.recv(1, socket.MSG_PEEK):
        _end()


def _end() -> None:
    """End this process and those that the function has started."""
    os.killpg(0, signal.SIGKILL)


def _answer(stream: BinaryIO, name: str, compute: Callable[[], object], schema: Schema) -> None:
    try:
        with plugin_errors(UsageError):
            loss, gradient = _checked(compute(), schema)
    except UsageError as error:
        _send(stream, {"failure": printable(f"{name}: {error}")})
    else:
        _send(stream, {"loss": loss}, gradient)


def _checked(answer: object, schema: Schema) -> tuple[float, list[np.ndarray]]:
    """Return loss and gradients in schema order. Raises ValueError unless `answer` is a valid (gradients, loss)."""
    match answer:
        case (Mapping() as gradient, int() | float() | np.floating() as loss) if math.isfinite(loss):
            pass
        case _:
            raise ValueError("did not return a pair of (gradients by name, finite loss)")
    if odd := sorted(map(str, set(gradient) ^ set(schema))):
        raise ValueError(f"missing or unknown gradient {odd[0]!r}")
    arrays = [gradient[name] for name in schema]
    for array, (name, shape) in zip(arrays, schema.items(), strict=True):
        if not isinstance(array, np.ndarray) or array.dtype.kind != "f" or array.shape != shape:
            raise ValueError(f"gradient of {name} is not a float array of shape {shape}")
        if not np.isfinite(array).all():
            raise ValueError(f"gradient of {name} is not finite")
    return float(loss), [np.require(array, np.float32, ["C_CONTIGUOUS"]) for array in arrays]


def _read(stream: BinaryIO, dtype: type[np.generic], shape: Sequence[int]) -> np.ndarray:
    """Read the next array of a request; the array cannot be written to."""
    return np.frombuffer(stream.read(np.dtype(dtype).itemsize * math.prod(shape)), dtype).reshape(shape)


def _send(stream: BinaryIO, head: Mapping[str, object], arrays: Sequence[np.ndarray] = ()) -> None:
    stream.write(json.dumps(head).encode().ljust(HEAD))
    for array in arrays:
        stream.write(array.data)
    stream.flush()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
