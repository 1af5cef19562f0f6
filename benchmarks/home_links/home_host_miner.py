"""Run a miner that has no weights; `home_host.py` starts this.

    python -m benchmarks.home_links.home_host_miner SPEED miner FLAGS

Connections, TLS, signatures, downloads, the digests of blobs and the work ahead are those of the real program. It does
not decode what it receives, and reads no data. In place of computing it pauses, as at SPEED tokens a second, and its
answers are random bytes of the real length.
"""

import sys
import threading
import time
from unittest import mock

import numpy as np
import torch

from fedgpt2.batch import Batch
from fedgpt2.cli.main import main as fedgpt2
from fedgpt2.miner.orders import answer_codec
from fedgpt2.miner.work import ComputeResult, describe
from fedgpt2.model.state import FlatState
from fedgpt2.network.link.blobs import Blob
from fedgpt2.protocol.messages import Contribution, Order
from fedgpt2.protocol.tensors import write_header
from fedgpt2.protocol.work_log import BUCKETS, SECTIONS, log_request, with_log
from fedgpt2.system.launch.process import exit_process
from fedgpt2.training.codec import Scratch, decoded_bytes
from fedgpt2.training.codec.base import FixedLength
from fedgpt2.training.gradient.strategy import check_stop
from fedgpt2.training.state import Replica
from fedgpt2.types import Digest, Schema, WorkId


def allocate(schema: Schema, _device: torch.device) -> FlatState:
    """Return weights that take no memory, because nothing touches them."""
    return FlatState(schema, torch.empty(decoded_bytes(schema) // torch.float32.itemsize))


def swap(replica: Replica, parent: Digest, _staged: object, spare: FlatState) -> FlatState:
    """Drop what was received, and count the weights as those of the order."""
    replica.held = parent
    replica._buffer = Scratch()
    return spare


def windows(_corpus: object, order: Order, *_more: object, **_named: object) -> Batch:
    """Return as many sequences as the order names."""
    return Batch(np.zeros((order.n_windows, order.model.window + 1), np.uint16))


def pause(
    _core: object, _way: object, _order: Order, _weights: object, batch: Batch, stop: threading.Event, _head: object
) -> ComputeResult:
    """Stand for `TrainingCore.compute_part`."""
    began = time.monotonic()
    stop.wait(batch.n_tokens / float(sys.argv[1]))
    check_stop(stop)
    return ComputeResult(1.0, batch.n_tokens, time.monotonic() - began, targets=batch.n_targets)


def encode(_encoder: object, order: Order, work: WorkId, result: ComputeResult, _: object) -> tuple[Contribution, Blob]:
    """Return a random answer in the order's codec, with a work log of zeros."""
    schema = order.model.schema()
    codec = answer_codec(order, schema)
    if not isinstance(codec, FixedLength):
        raise TypeError(f"{codec.name}: random bytes are no valid answer in this codec")
    data = np.random.default_rng().bytes(codec.size_bounds(schema)[1])
    header = write_header(codec.tensors(schema), codec.dtype)
    if request := log_request(order):
        header = with_log(header, np.zeros((len(request.parts(order.n_windows)), SECTIONS * BUCKETS)))
    blob = Blob.of(codec.name, header, memoryview(data))
    return describe(order, work, result, blob.ref), blob


REPLACED = {
    "training.state.replica.allocate": allocate,
    "training.state.replica.Replica.swap": swap,
    "miner.workspace.allocate": allocate,
    "miner.corpus.RecentData.check": lambda *_, **__: True,
    "miner.corpus.RecentData.windows": windows,
    "miner.core.TrainingCore.compute_part": pause,
    "miner.work.HonestEncoder.encode": encode,
    "training.gradient.log_writer.LogWriter.sketches": lambda _: None,
}

if __name__ == "__main__":
    for name, replacement in REPLACED.items():
        mock.patch(f"fedgpt2.{name}", replacement).start()
    exit_process(fedgpt2(sys.argv[2:]))
