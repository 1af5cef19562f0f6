"""The process in which `compiler` runs a trial of `torch.compile`, on random weights and tokens.

Its argument is a `Request`, and it prints a `Verdict`, both in JSON.
"""

import os
import signal
import sys
import threading
from functools import partial

import msgspec
import numpy as np
import torch

from fedgpt2.batch import Batch
from fedgpt2.errors import DeviceError
from fedgpt2.model.hardware import prepare
from fedgpt2.model.loss import DeviceBatch, add_gradient
from fedgpt2.model.network import Kernels, build_network, random_weights
from fedgpt2.training.gradient.compiler import FAILURES, Compiler, Request, Verdict, failure_in_words

_LAYERS = 2
_MEMORY_SHARE = 0.5  # of what is free on a GPU; the miner may still need more


def judge(request: Request) -> Verdict:
    """Run the trial. Raises DeviceError, or one of `FAILURES` if the compiler or the memory is lacking."""
    trial, device = request.trial, prepare(request.device, request.threads)
    if device.type == "cuda":
        free, total = torch.cuda.mem_get_info(device)
        torch.cuda.set_per_process_memory_fraction(_MEMORY_SHARE * free / total, device)
    shape = msgspec.structs.replace(trial.shape, n_layer=min(_LAYERS, trial.shape.n_layer))
    model = build_network(shape, random_weights(shape, 0).to(device))
    gradient = model.weights.empty_like()
    model.bind_grads(gradient)
    draws = torch.Generator().manual_seed(0)
    tokens = torch.randint(shape.vocab_size, (trial.windows, trial.length + 1), generator=draws)
    text = Batch(tokens.numpy())
    if trial.masked:  # two documents in each sequence
        starts = np.zeros(tokens.shape, np.bool_)
        starts[:, [0, trial.length // 2]] = True
        text = Batch(text.tokens, ~starts, starts)
    batch = DeviceBatch.of(text, device)
    targets = batch.n_targets
    scale = float(targets) if trial.precision == "fp16" else 1.0
    add = partial(add_gradient, model, batch, gradient, divisor=targets, precision=trial.precision, scale=scale)

    def compute(kernels: Kernels | None) -> float:
        gradient.flat.zero_()
        return float(add(check=lambda: None, kernels=kernels))

    kernels, finding = Compiler(always=request.always).compare(compute, gradient, compute(None), trial.precision)
    return Verdict(kernels is not None, finding)


def _end_with_miner() -> None:
    os.read(sys.stdin.fileno(), 1)
    os.killpg(os.getpid(), signal.SIGKILL)  # with torch's workers; `compiler` has made this process their leader


def _main(argument: str) -> None:
    threading.Thread(target=_end_with_miner, daemon=True).start()
    try:
        verdict = judge(msgspec.json.decode(argument, type=Request))
    except (*FAILURES, DeviceError) as error:
        verdict = Verdict(used=False, finding=failure_in_words(error))
    os.write(sys.stdout.fileno(), b"\n" + msgspec.json.encode(verdict) + b"\n")


if __name__ == "__main__":
    _main(sys.argv[1])
