"""Which passes of the usual step are graphs on cards of real sizes, and what a passing lack of memory leaves behind."""

import threading

import numpy as np
import pytest
import torch
from msgspec.structs import replace

from fedgpt2.batch import Batch
from fedgpt2.config import Gradient
from fedgpt2.model.lora.frozen_base import random_base
from fedgpt2.model.network import build_network, random_weights
from fedgpt2.training.gradient import fast_way_stages
from fedgpt2.training.gradient.fast_passes import FastPasses
from fedgpt2.training.gradient.fast_way_trial import Verdict
from fedgpt2.training.gradient.registry import build
from fedgpt2.types import Adapters, ModelShape
from tests.gpu import second_device, shapes_only
from tests.gpu.isolated import isolated
from tests.support.packed_conversations import packed
from tests.support.trials import decide_trials

GPU = torch.device("cuda:0")
ONE_SEQUENCE = Batch(np.zeros((1, 1025), np.int64))
NO_COMPILER = "the emulator compiles nothing"


def published(architecture, layers, heads, key_heads, width, inner, vocabulary):
    options = f'{{"intermediate_size":{inner},"num_key_value_heads":{key_heads},"tie_word_embeddings":true}}'
    shape = ModelShape(layers, heads, width, 8192, vocabulary, architecture=architecture, options=options)
    return replace(shape, lora=Adapters(base="0" * 64, rank=16))


MODELS = {
    "135M": published("llama", 30, 9, 3, 576, 1536, 49_152),
    "0.5B": published("qwen2", 24, 14, 2, 896, 4864, 151_936),
    "1B": published("llama", 16, 32, 8, 2048, 8192, 128_256),
    "few layers": published("llama", 4, 9, 3, 576, 1536, 49_152),
    "GPT-2": ModelShape(4, 12, 768, 1024, 50_257),
}


class Run:
    """The default strategy with a model, on a card whose tensors have only shapes."""

    def __init__(self, name, gb, **verdicts):
        shapes_only.install()
        # Emulated tensors need the GIL to be freed, so autograd's own thread may keep a pass's until the next one.
        torch.autograd.set_multithreading_enabled(False)
        second_device.state.memory = int(gb * 1e9)
        self.verdicts, _ = decide_trials(**verdicts)
        shape = MODELS[name]
        with random_base(shape, GPU) if shape.lora else torch.enable_grad():
            self.model = build_network(shape, random_weights(shape, 0).to(GPU))
        self.out = self.model.weights.empty_like()
        self.said, self.passes = [], []
        self.strategy = build(Gradient(), GPU, say=self.said.append)
        add = FastPasses.add
        FastPasses.add = lambda *given, **how: self.passes.append(given[2].shape.tokens) or add(*given, **how)

    def steps(self, count, batch=None):
        """Compute the usual step so often; return how the last was computed, and the tokens of its fast passes."""
        batch = batch or Batch(np.random.default_rng(0).integers(257, size=(8, 1025)))
        for _ in range(count):
            self.strategy.tally.take()
            self.passes.clear()
            self.strategy(self.model, batch, out=self.out, stop=threading.Event())
        return *self.strategy.tally.take(), self.passes.copy()


@pytest.mark.slow
@pytest.mark.parametrize(("name", "gb", "most_passes"), [("135M", 24, 1), ("0.5B", 24, 2), ("1B", 80, 1)])
@isolated
def test_the_usual_step_of_lora_is_replayed(name, gb, most_passes):
    run = Run(name, gb, packed="", compiled=NO_COMPILER)
    stage, replayed, passes = run.steps(5)
    assert (stage, replayed, sum(passes)) == ("packed", 1.0, 8192)
    assert len(passes) <= most_passes
    assert not [line for line in run.said if "memory" in line or "not replayed" in line]


@pytest.mark.slow
@isolated
def test_passes_that_leave_no_room_for_graphs_say_so_once():
    run = Run("GPT-2", 1.4, packed="", compiled=NO_COMPILER)
    assert run.steps(8)[:2] == ("packed", 0.0), run.said
    assert sum("not replayed as CUDA graphs" in line for line in run.said) == 1


@pytest.mark.slow
@pytest.mark.parametrize("first", [None, ""], ids=["in eager mode", "in the fast step"])
@pytest.mark.parametrize(("name", "left"), [("GPT-2", 1.0), ("GPT-2", 0.55), ("few layers", 0.6), ("few layers", 0.35)])
@isolated
def test_a_lack_of_memory_during_the_trials_leaves_no_trace(name, left, first):
    run = Run(name, 24, packed=first)
    run.steps(1, ONE_SEQUENCE)
    torch.cuda.empty_cache()
    trial = torch.empty(int(torch.cuda.mem_get_info()[0] - left * 1e9), dtype=torch.uint8, device=GPU)
    assert run.steps(2) != ("packed", 1.0, [8192])

    del trial
    run.verdicts.update(packed="", compiled=NO_COMPILER)
    assert run.steps(5) == ("packed", 1.0, [8192])
    assert run.strategy.windows_at_once(run.model, 1024) == Gradient().micro_batch


@pytest.mark.slow
@isolated
def test_the_trials_give_way_to_a_run_that_would_fail_beside_them():
    run = Run("GPT-2", 24)
    run.steps(1, ONE_SEQUENCE)
    torch.cuda.empty_cache()
    trials = [torch.empty(torch.cuda.mem_get_info()[0] - 1_000_000, dtype=torch.uint8, device=GPU)]
    fast_way_stages.Trial.end = lambda _self: trials.clear()
    fast_way_stages.try_here = lambda request: Verdict("" if request.stage == "packed" else NO_COMPILER)
    assert run.steps(5) == ("packed", 1.0, [8192])


@pytest.mark.slow
@isolated
def test_a_run_that_starts_in_the_fast_step_still_finds_a_shared_prefix():
    run = Run("GPT-2", 24, packed="", compiled=NO_COMPILER)
    one = packed([[(900, 20)]], 1024)
    run.steps(1, one)
    assert sum(run.steps(2, Batch.join([one] * 8))[2]) <= 2048
