"""The trial of the fast way runs in another process, no gradient waits for it, and it finds wrong kernels."""

import os
import shlex
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil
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
from fedgpt2.training.gradient.passed_trials import has_passed, remember
from fedgpt2.training.gradient.registry import build
from tests.federation.program import wait_until
from tests.training.gradient.test_fast_way import CPU, SHAPE, gradient, plain

SETTINGS = Gradient(micro_batch=2, precision="fp32", compile="on")
PASSES = """echo '{"fault": ""}'"""


@pytest.fixture
def miner(tmp_path, monkeypatch):
    """A strategy whose trials run the shell scripts that the test writes to pipes; these by stage; its lines."""
    program, said = tmp_path / "python", []
    pipes = {stage: tmp_path / stage for stage in ("packed", "compiled")}
    cases = "".join(f"*{stage}*) . {shlex.quote(str(pipe))};;" for stage, pipe in pipes.items())
    for pipe in pipes.values():
        os.mkfifo(pipe)
    program.write_text(f'#!/bin/sh\ncase "$*" in {cases} esac\n')
    program.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(program))
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(tmp_path / "kernels"))
    return build(SETTINGS, CPU, say=said.append), pipes, said


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scripts", "finding"),
    [
        (["""echo '{"fault": "wrong"}'; echo a warning >&2"""], "the fast step is not used: wrong"),
        (
            ["echo Traceback; echo no GPU >&2; exit 3"],
            "the fast step is not used: its trial ended with code 3 (no GPU)",
        ),
        (["echo '{}'; kill -SEGV $$"], "the fast step is not used: its trial was ended by the signal 11 (Segm"),
        ([PASSES, "echo crash; exit 4"], "torch.compile is not used: its trial ended with code 4 (crash)"),
    ],
)
def test_gradients_go_on_until_the_verdict(miner, scripts, finding):
    exact, pipes, said = miner
    for _ in range(2):
        assert gradient(exact).equal(plain())
    assert len(said) == 1
    for pipe, script in zip(pipes.values(), scripts, strict=False):
        pipe.write_text(script)
    wait_until(lambda: gradient(exact) is not None and len(said) > len(scripts), "the verdict")
    torch.testing.assert_close(gradient(exact), plain())
    assert len(said) == 1 + len(scripts)
    assert said[-1].startswith(finding)


@pytest.mark.slow
def test_a_killed_trial_takes_its_compiler_along_and_is_called_killed(miner, tmp_path):
    exact, pipes, said = miner
    gradient(exact)
    pipes["packed"].write_text(PASSES)
    pipes["compiled"].write_text(f"sleep 600 & echo $! > {shlex.quote(str(tmp_path / 'pid'))}; kill -KILL $$")
    wait_until(lambda: gradient(exact) is not None and len(said) == 3, "the verdict")
    assert said[-1].startswith("torch.compile is not used: its trial was killed")
    with suppress(psutil.NoSuchProcess):
        compiler = psutil.Process(int((tmp_path / "pid").read_text()))
        wait_until(lambda: compiler.status() == psutil.STATUS_ZOMBIE, "the compiler's end")


@pytest.mark.slow
def test_a_later_run_starts_in_the_stage_that_has_passed_until_that_fails(miner, monkeypatch):
    exact, _, said = miner
    monkeypatch.setattr("fedgpt2.model.compiling.compiled_kernels", lambda: Kernels(run_block, softmax_gradient))
    requests = [Request(stage, SHAPE, "fp32", 1024, "cpu", 1) for stage in ("packed", "compiled")]
    for request in requests:
        remember(request)
    torch.testing.assert_close(gradient(exact), plain())
    assert exact.tally.take().stage == "compiled"
    assert [line.partition(":")[0] for line in said] == ["torch.compile is used"]
    assert not exact.fast_way.running

    monkeypatch.setattr("fedgpt2.model.compiling.compiled_kernels", lambda: Kernels(broken, None))
    torch.testing.assert_close(gradient(exact), plain())
    assert [*map(has_passed, requests)] == [True, False]


@pytest.mark.parametrize("other", [{"precision": "bf16"}, {"shape": replace(SHAPE, n_embd=16)}, {"threads": 2}])
def test_a_trial_counts_only_for_what_it_has_tried(other, tmp_path, monkeypatch):
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(tmp_path))
    request = Request("packed", SHAPE, "fp32", 16, "cpu", 1)
    remember(request)
    assert has_passed(request)
    assert not has_passed(replace(request, **other))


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
    packed, compiled = (judge(Request(stage, SHAPE, "fp32", 16, "cpu", 1)) for stage in ("packed", "compiled"))
    assert not packed.fault
    assert fault in compiled.fault
    assert bool(compiled.fault) == bool(fault)


def test_the_trial_has_each_kind_of_layer():
    options = '{"sliding_window":7,"layer_types":"sssssf"}'
    tried = few_layers(replace(SHAPE, n_layer=26, vocab_size=262_144, architecture="gemma3_text", options=options))
    assert (tried.n_layer, sorted(options_of(tried).layer_types)) == (2, ["f", "s"])
    assert tried.vocab_size < 10_000


REAL = """
import sys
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
assert said[-1].startswith("torch.compile is used"), said
assert (found - plain()).norm() < {error} * plain().norm()
cache = counters["aot_autograd"]
assert (cache["autograd_cache_hit"], cache["autograd_cache_miss"]) == (2, 0), cache
with torch.compiler.set_stance("fail_on_recompile"):  # another model object and other sizes, as in a later round
    gradient(exact, WINDOWS[:3, :6])
assert len(said) == int(sys.argv[1]), said
"""


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize(("precision", "error"), [("fp32", 1e-5), ("bf16", 3e-2)])
def test_the_miner_finds_the_kernels_of_the_real_trial_in_the_cache(precision, error, tmp_path):
    """In a process of its own, because the compiler cannot trace the type checks of the tests. Needs a C++ compiler."""
    source = Path(fedgpt2.__file__).parents[1]
    environment = os.environ | {"PYTHONPATH": f"{source}:{source.parent}", "TORCHINDUCTOR_CACHE_DIR": str(tmp_path)}
    command = [sys.executable, "-c", REAL.format(precision=precision, error=error)]
    for lines in ("3", "1"):  # the second run has no trial
        done = subprocess.run([*command, lines], capture_output=True, text=True, check=False, env=environment)
        assert done.returncode == 0, done.stderr
