"""A program for torchrun: rank 0 computes gradients with all processes and alone, and prints how they differ, as JSON.

What rank 1 does depends on the first token: with FAILS, its computation fails; with HANGS, it goes on until it is
stopped; with ENDS, the process ends.
"""

import json
import os
import sys
import threading
import time

import numpy as np
import torch

from fedgpt2.batch import Batch, takes_batch
from fedgpt2.config import PRESETS, Optimizer
from fedgpt2.errors import FedGPT2Error
from fedgpt2.model.gpt2 import GPT2, initialise
from fedgpt2.protocol.work_log import LogRequest
from fedgpt2.training.algorithms.optimizer_steps import take_steps
from fedgpt2.training.gradient.distributed import Distributed, compute_parts
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.process_group import connected
from fedgpt2.training.gradient.strategy import Result, check_stop
from fedgpt2.training.gradient.work_log_writer import LogWriter
from fedgpt2.training.optim.flat_optimizer import FlatOptimizer
from tests.support.packed_conversations import unequal, with_long_ones

SHAPE = PRESETS["tiny"]
FAILS, HANGS, ENDS = 0, 1, 2
EXACT = Exact(8, "fp32")


@takes_batch
class Strategy:
    """`EXACT`, but see the first lines."""

    def __init__(self, rank):
        self.rank = rank

    def __call__(self, model, windows, *, out, stop):
        first = windows.tokens[0, 0] if self.rank else None
        if first == FAILS:
            raise MemoryError("no memory left\non this device")
        if first == ENDS:
            os._exit(0)  # with another exit code, torchrun would also end rank 0
        while first == HANGS:
            check_stop(stop)
            time.sleep(0.01)
        return EXACT(model, windows, out=out, stop=stop)


def difference(compute):
    """Compare what `compute` returns and writes for all processes with what it does for one process."""
    (alone, expected), (result, gradient) = compute(EXACT), compute(DISTRIBUTED)
    a, b = expected.flat.double(), gradient.flat.double()
    return {
        "cosine": float(a @ b / a.norm() / b.norm()),
        "error": float((a - b).norm() / a.norm()),
        "loss": abs(result.loss - alone.loss),
        "tokens": [result.tokens, alone.tokens],
    }


def gradient(model, windows, strategy, stop=None):
    """The result of a strategy, and the gradient."""
    out = model.weights.empty_like()
    return strategy(model, windows, out=out, stop=stop or threading.Event()), out


def local_steps(model, windows, strategy):
    """The result of three local steps, and the change of the weights."""
    optimizer = FlatOptimizer(Optimizer(), model.weights.clone(), model.shape.spec())
    batches = [(part, 0.01) for part in Batch.of(windows).split(3)]
    out = model.weights.empty_like()
    own = GPT2(SHAPE, optimizer.weights)
    steps = [*take_steps(own, batches, strategy=strategy, optimizer=optimizer, gradient=out, stop=threading.Event())]
    torch.sub(model.weights.flat, optimizer.weights.flat, out=out.flat)
    return Result(sum(step.loss for step in steps) / len(steps), sum(step.tokens for step in steps)), out


def log(model, windows, strategy):
    """The sketches of parts of three windows; the processes share the second one."""
    writer = LogWriter(LogRequest("ab" * 32, 3), 1)
    gradient(model, windows, writer.logging(strategy))
    return writer.sketches()


def failure(model, token, seconds=60):
    """Compute with windows of this token, for `seconds` at most; return the error, and how long it took."""
    stop, began = threading.Event(), time.monotonic()
    timer = threading.Timer(seconds, stop.set)
    timer.start()
    try:
        gradient(model, np.full((3, 17), token), DISTRIBUTED, stop)
    except FedGPT2Error as error:
        return {"error": str(error), "seconds": time.monotonic() - began}
    finally:
        timer.cancel()


torch.set_num_threads(1)
with connected("cpu") as processes:
    if processes.rank:
        sys.exit(compute_parts(processes, Strategy(processes.rank), torch.device("cpu")))
    DISTRIBUTED = Distributed(Strategy(0), processes)
    gpt2 = GPT2(SHAPE, initialise(SHAPE, 1))
    tokens = np.random.default_rng(0).integers(3, SHAPE.vocab_size, (7, 17)).astype(np.uint16)
    found = {
        "fails": failure(gpt2, FAILS),
        "hangs": failure(gpt2, HANGS, 0.3),
        "local steps": difference(lambda strategy: local_steps(gpt2, tokens, strategy)),
    }
    for count in (1, 2, 3, 7):
        found[str(count)] = difference(lambda strategy, n=count: gradient(gpt2, tokens[:n], strategy))
    found["log"] = np.abs(log(gpt2, tokens, EXACT) - log(gpt2, tokens, DISTRIBUTED)).max()
    masked = unequal(16)
    masked.tokens[:, 0] = ENDS + 1
    found["masked"] = difference(lambda strategy: gradient(gpt2, masked, strategy))
    found["log"] = max(found["log"], np.abs(log(gpt2, masked, EXACT) - log(gpt2, masked, DISTRIBUTED)).max())
    uneven = with_long_ones(8)
    uneven.tokens[:, 0] = ENDS + 1
    found["long sequences"] = difference(lambda strategy: gradient(gpt2, uneven, strategy))
    found["log"] = max(found["log"], np.abs(log(gpt2, uneven, EXACT) - log(gpt2, uneven, DISTRIBUTED)).max())
    found["ends"] = failure(gpt2, ENDS)
    json.dump(found, sys.stdout)
