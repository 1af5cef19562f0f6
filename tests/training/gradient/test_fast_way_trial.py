"""The trial of the fast way runs in another process, no gradient waits for it, and it finds wrong kernels."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from msgspec.structs import replace

import fedgpt2
from fedgpt2.config import Gradient
from fedgpt2.model.families.known.options import options_of
from fedgpt2.model.network import Kernels, run_block
from fedgpt2.model.output_head import softmax_gradient
from fedgpt2.training.fast_way_trial_process import few_layers, judge
from fedgpt2.training.gradient.fast_way_trial import Request
from fedgpt2.training.gradient.registry import build
from tests.federation.program import wait_until
from tests.training.gradient.test_fast_way import CPU, SHAPE, gradient, plain

SETTINGS = Gradient(micro_batch=2, precision="fp32", compile="on")


@pytest.fixture
def miner(tmp_path, monkeypatch):
    """A strategy whose trial runs the shell script that the test writes to a pipe; the pipe; the strategy's lines."""
    pipe, program, said = tmp_path / "script", tmp_path / "python", []
    os.mkfifo(pipe)
    program.write_text(f"#!/bin/sh\n. {shlex.quote(str(pipe))}\n")
    program.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(program))
    return build(SETTINGS, CPU, say=said.append), pipe, said


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "findings"),
    [
        ("""echo '{"stage": "graphs", "fault": "wrong"}'; echo a warning >&2""", ["the fast step is not used: wrong"]),
        (
            "echo Traceback; echo no GPU >&2; exit 3",
            ["the fast step is not used: its trial ended with code 3 (no GPU)"],
        ),
        (
            """echo '{"stage": "graphs"}'; echo crash; exit 4""",
            ["the fast step is used", "torch.compile is not used: its trial ended with code 4 (crash)"],
        ),
    ],
)
def test_gradients_go_on_until_the_verdict(miner, script, findings):
    exact, pipe, said = miner
    for _ in range(2):
        assert gradient(exact).equal(plain())
    assert len(said) == 1
    pipe.write_text(script)
    wait_until(lambda: gradient(exact) is not None and len(said) > len(findings), "the verdict")
    torch.testing.assert_close(gradient(exact), plain())
    assert said[1:] == findings


def test_a_trial_that_cannot_start_costs_no_gradient(miner, monkeypatch, tmp_path):
    exact, _, said = miner
    monkeypatch.setattr(sys, "executable", str(tmp_path / "missing"))
    assert gradient(exact).equal(plain())
    assert said[-1].startswith("the fast step is not used: FileNotFoundError")


def broken(*_arguments, **_context):
    raise RuntimeError("Cannot find a working triton installation.\nMore lines")


def halved(z, targets, boost):
    likelihood, slopes = softmax_gradient(z, targets, boost)
    return likelihood, slopes / 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("block", "softmax", "fault"),
    [
        (run_block, softmax_gradient, ""),
        (lambda block, x, **context: block(x, **context) + 0.01 * x, None, "it gives"),
        (lambda block, x, **context: block(x, **context) * torch.nan, None, "not finite"),
        (run_block, halved, "another softmax"),
        (broken, None, "Cannot find a working triton installation."),
    ],
)
def test_wrong_or_broken_kernels_fail_their_stage(monkeypatch, block, softmax, fault):
    monkeypatch.setattr("fedgpt2.model.compiling.compiled_kernels", lambda: Kernels(block, softmax))
    monkeypatch.setattr("fedgpt2.training.fast_way_trial_process.prepare", lambda *_: CPU)
    graphs, compiled = judge(Request(SHAPE, "fp32", 16, "cpu", 1))
    assert not graphs.fault
    assert fault in compiled.fault
    assert bool(compiled.fault) == bool(fault)


def test_the_trial_has_each_kind_of_layer():
    options = '{"sliding_window":7,"layer_types":"sssssf"}'
    tried = few_layers(replace(SHAPE, n_layer=26, vocab_size=262_144, architecture="gemma3_text", options=options))
    assert (tried.n_layer, sorted(options_of(tried).layer_types)) == (2, ["f", "s"])
    assert tried.vocab_size < 10_000


REAL = """
import time
import torch
from torch._dynamo.utils import counters
from fedgpt2.config import Gradient
from fedgpt2.training.gradient.registry import build
from tests.training.gradient.test_fast_way import CPU, WINDOWS, gradient, plain

said = []
exact = build(Gradient(micro_batch=2, precision="{precision}", compile="on"), CPU, say=said.append)
while not any(line.startswith(("torch.compile", "the fast step is not")) for line in said):
    found = gradient(exact)
    time.sleep(0.5)
assert said[1:] == ["the fast step is used", "torch.compile is used"], said
assert (found - plain()).norm() < {error} * plain().norm()
cache = counters["aot_autograd"]
assert (cache["autograd_cache_hit"], cache["autograd_cache_miss"]) == (2, 0), cache
with torch.compiler.set_stance("fail_on_recompile"):  # another model object and other sizes, as in a later round
    gradient(exact, WINDOWS[:3, :6])
assert len(said) == 3, said
"""


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize(("precision", "error"), [("fp32", 1e-5), ("bf16", 3e-2)])
def test_the_miner_finds_the_kernels_of_the_real_trial_in_the_cache(precision, error, tmp_path):
    """In a process of its own, because the compiler cannot trace the type checks of the tests. Needs a C++ compiler."""
    source = Path(fedgpt2.__file__).parents[1]
    environment = os.environ | {"PYTHONPATH": f"{source}:{source.parent}", "TORCHINDUCTOR_CACHE_DIR": str(tmp_path)}
    command = [sys.executable, "-c", REAL.format(precision=precision, error=error)]
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)
    assert done.returncode == 0, done.stderr
