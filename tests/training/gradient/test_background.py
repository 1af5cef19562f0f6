"""A miner's trial of torch.compile runs in another process, and no gradient waits for it."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import fedgpt2
from fedgpt2.config import Gradient
from fedgpt2.model.head import softmax_gradient
from fedgpt2.model.network import Kernels
from fedgpt2.training.gradient.registry import build
from tests.federation.program import wait_until
from tests.training.gradient.test_compiler import CPU, gradient, plain

SETTINGS = Gradient(micro_batch=2, precision="fp32", compile="on")


@pytest.fixture
def miner(tmp_path, monkeypatch):
    """A strategy whose trial runs the shell script that the test writes to a pipe; its lines; its compiled calls."""
    pipe, program, said, calls = tmp_path / "script", tmp_path / "python", [], []
    os.mkfifo(pipe)
    program.write_text(f"#!/bin/sh\n. {shlex.quote(str(pipe))}\n")
    program.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(program))
    kernels = Kernels(lambda block, x: (calls.append(len(x)), block(x))[1], softmax_gradient)
    monkeypatch.setattr(Kernels, "compiled", lambda: kernels)
    return build(SETTINGS, CPU, say=said.append), pipe, said, calls


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "finding"),
    [
        ("""echo '{"used": true, "finding": "faster"}'; echo a warning >&2""", "used: faster"),
        ("""echo '{"used": false, "finding": "slower"}'""", "not used: slower"),
        ("echo Traceback; echo no GPU >&2; exit 3", "not used: its trial ended with code 3 (no GPU)"),
    ],
)
def test_gradients_go_on_until_the_verdict(miner, script, finding):
    exact, pipe, said, calls = miner
    for _ in range(2):
        assert gradient(exact).equal(plain())
    assert (len(said), calls) == (1, [])
    pipe.write_text(script)
    wait_until(lambda: gradient(exact) is not None and said[1:], "the verdict")
    torch.testing.assert_close(gradient(exact), plain())
    assert said[1:] == [f"torch.compile is {finding}"]
    assert bool(calls) is finding.startswith("used")


def test_a_trial_that_cannot_start_costs_no_gradient(miner, monkeypatch, tmp_path):
    exact, _, said, _ = miner
    monkeypatch.setattr(sys, "executable", str(tmp_path / "missing"))
    assert gradient(exact).equal(plain())
    assert said[-1].startswith("torch.compile is not used: FileNotFoundError")


REAL = """
import time
from torch._dynamo.utils import counters
from fedgpt2.training.gradient.registry import build
from tests.training.gradient.test_background import CPU, SETTINGS, gradient, plain

said = []
exact = build(SETTINGS, CPU, say=said.append)
while len(said) < 2:
    found = gradient(exact)
    time.sleep(0.5)
assert said[1].startswith("torch.compile is used"), said
assert len(said) == 2, said
assert (found - plain()).norm() < 1e-5 * plain().norm()
cache = counters["aot_autograd"]
assert (cache["autograd_cache_hit"], cache["autograd_cache_miss"]) == (2, 0), cache
"""


@pytest.mark.slow(ci=False)
def test_the_miner_finds_the_kernels_of_the_real_trial_in_the_cache(tmp_path):
    """In a process of its own, because the compiler cannot trace the type checks of the tests. Needs a C++ compiler."""
    source = Path(fedgpt2.__file__).parents[1]
    environment = os.environ | {"PYTHONPATH": f"{source}:{source.parent}", "TORCHINDUCTOR_CACHE_DIR": str(tmp_path)}
    done = subprocess.run([sys.executable, "-c", REAL], capture_output=True, text=True, check=False, env=environment)
    assert done.returncode == 0, done.stderr
