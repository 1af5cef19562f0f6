"""The fast step on an emulated GPU: what it gives, what the host waits for, and which faults its trial finds."""

import gc
import logging
import threading

import numpy as np
import pytest
import torch
from msgspec.structs import replace

from fedgpt2.batch import Batch
from fedgpt2.config import Gradient, Optimizer
from fedgpt2.errors import Reason, Refused
from fedgpt2.model.cuda_graphs import GraphPool, pool_bytes
from fedgpt2.model.lora.frozen_base import random_base
from fedgpt2.model.network import build_network, random_weights
from fedgpt2.training.algorithms.optimizer_steps import take_steps
from fedgpt2.training.fast_way_trial_process import judge
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.fast_passes import FastPasses
from fedgpt2.training.gradient.fast_way import FastWay
from fedgpt2.training.gradient.fast_way_trial import Request
from fedgpt2.training.optim import step_queue
from fedgpt2.training.optim.flat_optimizer import FlatOptimizer
from fedgpt2.types import Adapters, ModelShape
from tests.gpu import second_device
from tests.gpu.isolated import isolated
from tests.support.packed_conversations import packed
from tests.support.trials import decide_trials

GPU = torch.device("cuda:1")
GPT2 = ModelShape(n_layer=2, n_head=2, n_embd=16, block_size=256, vocab_size=300)
LLAMA = replace(GPT2, architecture="llama", options='{"num_key_value_heads":1}')
JOBS = {  # the model, its optimizer, and whether the data are conversations
    "adapters": (replace(LLAMA, lora=Adapters(base="0" * 64, rank=4)), "muon", True),
    "all weights": (LLAMA, "adamw", False),
    "pretraining": (GPT2, "muon", False),
}


def batch_of(sequences, seed, *, masked=False, length=16):
    draws = np.random.default_rng(seed)
    if masked:
        return packed(draws.integers(1, length // 4, (sequences, 2, 2)).tolist(), length, seed=seed)
    return Batch(draws.integers(257, size=(sequences, length + 1)))


class Training:
    """A model on the GPU, with what its steps need."""

    def __init__(self, shape=GPT2, optimizer="muon", *, fast=True, micro_batch=2):
        self.model = build_network(shape, random_weights(shape, 0).to(GPU))
        self.optimizer = FlatOptimizer(Optimizer(optimizer), self.model.weights, shape.spec())
        self.strategy = Exact(micro_batch, "bf16", FastWay.trusting("packed") if fast else None)
        self.strategy.say = pytest.fail
        self.gradient = self.model.weights.empty_like()
        self.stop = threading.Event()

    def steps(self, batches):
        pairs = ((batch, 1e-3 * (1 + number % 3)) for number, batch in enumerate(batches))
        parts = {"strategy": self.strategy, "optimizer": self.optimizer, "gradient": self.gradient, "stop": self.stop}
        return take_steps(self.model, pairs, **parts)

    def tensors(self):
        return [each.cpu() for each in (self.model.weights.flat, *self.optimizer.tensors().values())]


@pytest.mark.slow
@pytest.mark.parametrize("job", JOBS)
@isolated
def test_a_growing_batch_has_eight_shapes_and_a_round_one_wait(job):
    second_device.install()
    shape, optimizer, masked = JOBS[job]
    with random_base(shape, GPU) if shape.lora else torch.enable_grad():
        training = Training(shape, optimizer, micro_batch=4)
    batches = [batch_of(1 + number // 2, number, masked=masked, length=256) for number in range(12)]
    shapes, add = set(), FastPasses.add
    FastPasses.add = lambda self, model, pack, *more, **how: (
        shapes.add(pack.shape) or add(self, model, pack, *more, **how)
    )
    list(training.steps(batches * 3))
    training.strategy.tally.take()
    with second_device.label("round"):
        taken = list(training.steps(batches))
    counts = second_device.counts["round"]
    assert len(taken) == len(batches)
    assert (counts["syncs"], counts["captures"]) == (1, 0)
    assert counts["kernels"] < 80 * counts["replays"] / 3
    assert 1 < len(shapes) <= 8
    assert training.strategy.tally.take() == ("packed", 1.0)


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
@isolated
def test_a_gradient_that_is_not_finite_changes_nothing(optimizer):
    second_device.install()
    good = [batch_of(2, seed) for seed in range(5)]
    wanted = Training(optimizer=optimizer)
    list(wanted.steps(good))
    training = Training(optimizer=optimizer)
    gain = training.model.weights.views["ln_f.weight"]

    def batches():
        yield from good
        before = gain.clone()
        gain.fill_(torch.inf)
        yield good[0]
        gain.copy_(before)
        yield good[1]

    taken = []
    with pytest.raises(Refused) as refusal:
        taken.extend(training.steps(batches()))
    assert refusal.value.reason is Reason.NON_FINITE
    assert len(taken) == training.optimizer.steps == len(good)
    torch.testing.assert_close(training.tensors(), wanted.tensors(), rtol=0, atol=0)
    assert list(training.steps(good[:1])) == list(wanted.steps(good[:1]))


@pytest.mark.slow
@isolated
def test_a_stop_reports_the_steps_that_were_launched():
    second_device.install()
    training = Training()

    def batches():
        yield from (batch_of(2, seed) for seed in range(4))
        training.stop.set()
        yield batch_of(2, 0)

    taken = []
    with pytest.raises(Refused):
        taken.extend(training.steps(batches()))
    plain = list(Training(fast=False).steps(batch_of(2, seed) for seed in range(4)))
    assert [step.loss for step in taken] == pytest.approx([step.loss for step in plain], rel=1e-3)
    assert [step.norm for step in taken] == pytest.approx([step.norm for step in plain], rel=2e-2)


@pytest.mark.slow
@isolated
def test_an_optimizer_whose_graph_does_not_fit_takes_the_same_steps_and_tries_again():
    second_device.install()
    batches = [batch_of(2, seed) for seed in range(4)]
    wanted = list(Training().steps(batches))

    def full(_device):
        raise torch.OutOfMemoryError("CUDA out of memory")

    step_queue.GraphPool = full
    logging.disable()
    training = Training()
    assert list(training.steps(batches)) == wanted

    step_queue.GraphPool = GraphPool
    list(training.steps(batches * 16))
    with second_device.label("later"):
        list(training.steps(batches[:1]))
    assert second_device.counts["later"]["replays"] == 3  # forward, backward and the optimizer


@pytest.mark.slow
@isolated
def test_graphs_follow_other_weights_and_another_gradient():
    second_device.install()
    training = Training()
    model = training.model
    states = [model.weights, random_weights(GPT2, 1).to(GPU)]
    outs = [training.gradient, model.weights.empty_like()]
    wanted = model.weights.empty_like()
    for seed in range(12):
        out = outs[seed // 2 % 2]
        model.bind(states[seed % 2])
        training.strategy(model, batch_of(2, seed), out=out, stop=training.stop)
        Exact(2, "bf16")(model, batch_of(2, seed), out=wanted, stop=training.stop)
        assert (out.flat - wanted.flat).norm() < 0.02 * wanted.flat.norm()
    assert second_device.counts["other"]["replays"] == 2 * 4


@pytest.mark.slow
@pytest.mark.parametrize("stale", ["", "batch", "rate"])
@isolated
def test_the_trial_finds_a_graph_that_keeps_an_old_input(stale):
    second_device.install()
    copy, fill = torch.Tensor.copy_, torch.Tensor.fill_
    if stale == "batch":
        torch.Tensor.copy_ = lambda self, values, **how: (
            self if self.dtype == torch.int64 and values.is_cuda else copy(self, values, **how)
        )
    if stale == "rate":
        torch.Tensor.fill_ = lambda self, value: (
            self if not self.ndim and isinstance(value, float) and self.item() else fill(self, value)
        )
    verdict = judge(Request("packed", GPT2, "bf16", 32, str(GPU), 1))
    assert verdict.fault.startswith("it gives") if stale else not verdict.fault
    assert not verdict.lacks_room
    assert "triton" in judge(Request("compiled", GPT2, "bf16", 32, str(GPU), 1)).fault


@pytest.mark.slow
@pytest.mark.parametrize("precision", ["bf16", "fp16"])
@isolated
def test_the_process_of_the_trial_takes_a_share_of_the_free_memory(precision):
    second_device.install(memory=1_000_000_000)
    request = Request("packed", replace(GPT2, n_layer=48), precision, 16, str(GPU), 1)
    assert not judge(request, is_apart=True).fault
    second_device.state.memory = int(1.5 * second_device.state.peak)
    verdict = judge(request, is_apart=True)
    assert "memory" in verdict.fault
    assert verdict.lacks_room


@pytest.mark.slow
@isolated
def test_a_card_that_admits_one_process_has_no_room_for_the_trial():
    second_device.install()
    second_device.state.fault = lambda: torch.AcceleratorError(
        "CUDA error: CUDA-capable device(s) is/are busy or unavailable"
    )
    assert judge(Request("packed", GPT2, "bf16", 16, str(GPU), 1), is_apart=True).lacks_room


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["a wait", "memory"])
@isolated
def test_the_memory_of_an_invalidated_capture_counts_as_held(cause):
    second_device.install(memory=1 << 20)

    def capture():
        with GraphPool(GPU).capture():
            values = torch.ones(1 << 16, device=GPU)
            return values.sum().item() if cause == "a wait" else values.repeat(8)

    with pytest.raises(RuntimeError):
        capture()
    gc.collect()
    assert pool_bytes(GPU) >= 1 << 18 if cause == "a wait" else pool_bytes(GPU) == 0


@pytest.mark.slow
@isolated
def test_an_old_card_fp32_and_odd_heads_say_why_they_stay_eager_without_a_trial():
    second_device.install(capabilities=((8, 0), (7, 5)))
    _, requests = decide_trials(packed="")
    said = []
    cases = [("cuda:1", "auto", GPT2), ("cuda:0", "fp32", GPT2), ("cuda:0", "bf16", GPT2)]
    for device, precision, shape in [*cases, ("cuda:0", "bf16", replace(GPT2, n_embd=24))]:
        model = build_network(shape, random_weights(shape, 0).to(device))
        exact = Exact.build(Gradient(precision=precision), model.device)
        exact.say = said.append
        exact(model, batch_of(2, 0), out=model.weights.empty_like(), stop=threading.Event())
    assert {(each.device, each.precision, each.shape) for each in requests} == {("cuda:0", "bf16", GPT2)}
    assert "12" in said[-1].removeprefix("the fast step is not used: ")
    assert sum("not used: on a GPU, it needs CUDA with compute capability" in line for line in said) == 2
