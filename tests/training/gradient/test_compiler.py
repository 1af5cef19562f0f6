"""The trial of torch.compile, and the fallback. Stand-ins play the compiled kernels, except in the last test."""

import os
import subprocess
import sys
import threading
from pathlib import Path

import numpy as np
import pytest
import torch

import fedgpt2
from fedgpt2.config import Gradient
from fedgpt2.errors import Reason, Refused, UsageError
from fedgpt2.model.gpt2 import GPT2, initialise
from fedgpt2.model.head import softmax_gradient
from fedgpt2.model.network import Kernels
from fedgpt2.training.gradient import compiler
from fedgpt2.training.gradient.registry import build
from fedgpt2.training.gradient.strategy import Exact
from fedgpt2.types import ModelShape

CPU = torch.device("cpu")
SHAPE = ModelShape(n_layer=2, n_head=2, n_embd=8, block_size=8, vocab_size=100)
WINDOWS = np.random.default_rng(0).integers(0, SHAPE.vocab_size, (5, 9))


def gradient(strategy, windows=WINDOWS, stop=None):
    model = GPT2(SHAPE, initialise(SHAPE, 0))
    out = model.weights.empty_like()
    strategy(model, windows, out=out, stop=stop or threading.Event())
    return out.flat


def plain():
    return gradient(Exact(2, "fp32"))


@pytest.fixture
def trial(monkeypatch):
    """Make a strategy whose compiled kernels run `block` and take `seconds` of 1; also returns what it says."""

    def make(block, seconds=0.5, *, always=False):
        said = []
        monkeypatch.setattr(Kernels, "compiled", lambda: Kernels(block, softmax_gradient))
        monkeypatch.setattr(compiler, "_seconds", lambda _compute, kernels: seconds if kernels else 1.0)
        return Exact(2, "fp32", compiler.Compiler(always=always), said.append), said

    return make


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seconds", "always", "finding"),
    [(0.5, False, "used: 2.00"), (0.99, False, "not used: 1.01"), (2.0, True, "used: 0.50")],
)
def test_equal_kernels_are_used_for_full_micro_batches_if_faster_or_asked_for(trial, seconds, always, finding):
    sizes = []
    exact, said = trial(lambda block, x: (sizes.append(len(x)), block(x))[1], seconds, always=always)
    gradient(exact)
    sizes.clear()
    torch.testing.assert_close(gradient(exact), plain())
    assert said[1:] == [f"torch.compile is {finding} times as fast"]
    assert sizes == ([] if "not" in finding else [2] * 4)  # two blocks in each of two full micro-batches


def broken(_block, _x):
    raise RuntimeError("Cannot find a working triton installation.\nMore lines")


@pytest.mark.parametrize(
    ("block", "finding"),
    [
        (lambda block, x: block(x) + 0.01 * x, "it gives another gradient or loss"),
        (lambda block, x: block(x) * torch.nan, "it gives another gradient or loss"),
        (broken, "RuntimeError: Cannot find a working triton installation."),
    ],
)
def test_wrong_or_broken_kernels_are_not_used(trial, block, finding):
    exact, said = trial(block, always=True)
    assert gradient(exact).equal(plain())
    assert said[1:] == [f"torch.compile is not used: {finding}"]


def test_kernels_that_fail_after_the_trial_cost_no_gradient(trial):
    kernel = [lambda block, x: block(x)]
    exact, said = trial(lambda block, x: kernel[0](block, x))
    gradient(exact)
    kernel[0] = broken
    assert gradient(exact).equal(plain())
    assert said[2:] == ["torch.compile is no longer used: Cannot find a working triton installation."]


def test_a_cancelled_trial_is_repeated(trial):
    stop = threading.Event()
    exact, said = trial(lambda block, x: (stop.set(), block(x))[1])
    with pytest.raises(Refused) as refusal:
        gradient(exact, stop=stop)
    assert refusal.value.reason is Reason.CANCELLED
    gradient(exact)
    assert said[-1].startswith("torch.compile is used")


@pytest.mark.slow
def test_changing_shapes_end_the_trials(trial):
    exact, said = trial(lambda block, x: block(x))
    for length in range(2, 9):
        gradient(exact, WINDOWS[:, :length])
    assert sum(line.startswith("trying") for line in said) == 3
    assert sum("uncompiled" in line for line in said) == 1


def test_auto_tries_only_on_cuda():
    tried = {
        (setting, device): compiler.Compiler.build(setting, torch.device(device)) is not None
        for setting in ("auto", "on", "off")
        for device in ("cpu", "cuda", "mps")
    }
    assert {key for key in tried if tried[key]} == {("auto", "cuda"), ("on", "cpu"), ("on", "cuda"), ("on", "mps")}
    with pytest.raises(UsageError, match="compile yes: one of auto, on, off"):
        build(Gradient(compile="yes"), CPU)


REAL = """
import torch
from fedgpt2.config import Gradient
from fedgpt2.training.gradient.registry import build
from tests.training.gradient.test_compiler import CPU, gradient, plain

exact = build(Gradient(micro_batch=2, precision="{precision}", compile="on"), CPU, say=print, waits=True)
gradient(exact)
with torch.compiler.set_stance("fail_on_recompile"):  # another model object with other buffers, as in a later round
    assert (gradient(exact) - plain()).norm() < {error} * plain().norm()
"""


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize(("precision", "error"), [("fp32", 1e-5), ("bf16", 3e-2)])
def test_the_real_compiler_passes_the_trial(precision, error, tmp_path):
    """In a process of its own, because the compiler cannot trace the type checks of the tests. Needs a C++ compiler."""
    source = Path(fedgpt2.__file__).parents[1]
    done = subprocess.run(
        [sys.executable, "-c", REAL.format(precision=precision, error=error)],
        capture_output=True,
        text=True,
        check=False,
        env=os.environ | {"PYTHONPATH": f"{source}:{source.parent}", "TORCHINDUCTOR_CACHE_DIR": str(tmp_path)},
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines()[-1].startswith("torch.compile is used"), done.stdout
