"""An architecture that the package does not know trains, is planned for, audited and defended.

It differs from GPT-2 as Llama does: other names, matrices [out, in], no biases or table of positions, a gated MLP, and
an output head of its own.
"""

import threading

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import fedgpt2
from fedgpt2.config import Model
from fedgpt2.config.model import preset_of
from fedgpt2.errors import UsageError
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.gradient_factors import token_factors
from fedgpt2.model.network import Network, build_network, random_weights
from fedgpt2.model_spec import ModelSpec, TensorSpec
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.types import ARCHITECTURES

PRESET = "toy:2x2x32x32x512"


class Block(nn.Module):
    def __init__(self, width, heads):
        super().__init__()
        self.heads = heads
        self.qkv = nn.Linear(width, 3 * width, bias=False)
        self.out = nn.Linear(width, width, bias=False)
        self.gate = nn.Linear(width, 2 * width, bias=False)
        self.up = nn.Linear(width, 2 * width, bias=False)
        self.down = nn.Linear(2 * width, width, bias=False)

    def forward(self, x):
        q, k, v = self.qkv(F.rms_norm(x, x.shape[-1:])).unflatten(2, (3, self.heads, -1)).permute(2, 0, 3, 1, 4)
        x = x + self.out(F.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).flatten(2))
        normed = F.rms_norm(x, x.shape[-1:])
        return x + self.down(F.silu(self.gate(normed)) * self.up(normed))


class ToyNetwork(Network):
    def __init__(self, shape, weights):
        super().__init__(shape)
        self.tokens = nn.Embedding(shape.vocab_size, shape.n_embd)
        self.layers = nn.ModuleList(Block(shape.n_embd, shape.n_head) for _ in range(shape.n_layer))
        self.norm = nn.RMSNorm(shape.n_embd)
        self.output = nn.Linear(shape.n_embd, shape.vocab_size, bias=False)
        self.bind(weights)

    def hidden_states(self, tokens, run):
        x = self.tokens(tokens)
        for block in self.layers:
            x = run(block, x)
        return self.norm(x)


class Toy:
    network = ToyNetwork

    def available(self):
        return True

    def spec(self, shape):
        c = shape.n_embd
        tensors = {
            "tokens.weight": TensorSpec((shape.vocab_size, c), "embedding"),
            "output.weight": TensorSpec((shape.vocab_size, c), "head"),
            "norm.weight": TensorSpec((c,), "vector"),
        }
        for layer in range(shape.n_layer):
            block = {
                "qkv": TensorSpec((3 * c, c), "matrix", layer, output_axis=0, parts=3),
                "out": TensorSpec((c, c), "matrix", layer, output_axis=0, residual=True),
                "gate": TensorSpec((2 * c, c), "matrix", layer, output_axis=0),
                "up": TensorSpec((2 * c, c), "matrix", layer, output_axis=0),
                "down": TensorSpec((c, 2 * c), "matrix", layer, output_axis=0, residual=True),
            }
            tensors |= {f"layers.{layer}.{name}.weight": tensor for name, tensor in block.items()}
        return ModelSpec(tensors, attention_width=shape.n_layer * c, activation_bytes=64 * shape.n_layer * c)

    def initialise(self, shape, seed):
        weights = FlatState(shape.schema())
        weights.flat.normal_(0.0, 0.02, generator=torch.Generator().manual_seed(seed))
        weights.views["norm.weight"].fill_(1.0)
        return weights


@pytest.fixture(autouse=True)
def registered():
    ARCHITECTURES.register("toy", Toy())
    yield
    del ARCHITECTURES._items["toy"]


class Records(fedgpt2.Observer):
    def __init__(self):
        self.rounds = []

    def round_done(self, record):
        self.rounds.append(record)


@pytest.fixture
def simulated(tmp_path_factory, short_samples):
    def run(*, data=None, run=None, **settings):
        records = Records()
        result = fedgpt2.run_simulation(
            observer=records,
            model={"preset": PRESET},
            data={"source": "sample", "cache": str(tmp_path_factory.getbasetemp() / "toy"), **(data or {})},
            gradient={"precision": "fp32"},
            run={"threads": 1, "eval_windows": 8, **(run or {})},
            **settings,
        )
        return result, records.rounds

    return run


def test_a_preset_names_the_architecture():
    assert preset_of(Model(PRESET).shape) == PRESET
    assert Model("gpt2:2x2x16x64").shape == Model("tiny").shape
    with pytest.raises(UsageError, match="no such architecture"):
        _ = Model("os.path:2x2x16x64").shape


def test_the_factors_of_all_tokens_give_the_gradient_of_each_matrix():
    shape = Model(PRESET).shape
    network = build_network(shape, random_weights(shape, 0))
    windows = np.random.default_rng(0).integers(0, shape.vocab_size, (2, 9))
    gradient = network.weights.empty_like()
    Exact(2, "fp32")(network, windows, out=gradient, stop=threading.Event())
    factors = token_factors(network, windows, np.ones((2, 8), np.bool_), shape.spec().names("matrix", layer=1))
    assert len(factors) == 5
    for name, (rows, columns) in factors.items():
        torch.testing.assert_close(rows.T @ columns / 16, gradient.views[name], atol=1e-6, rtol=1e-3)


@pytest.mark.slow(ci=False)
def test_it_learns_over_slow_links_by_streaming(simulated):
    link = {"speed": 1000.0, "down": 0.5, "up": 0.1, "delay": 40.0, "pause": 0.1}
    streaming = {"streaming": "on", "min_miners": 3}
    result, rounds = simulated(miners=3, rounds=8, emulate=link, round=streaming, optimizer={"batch": 1024})
    assert all(record.plan.streaming for record in rounds[1:])
    assert all(miner.admitted for record in rounds for miner in record.miners)
    assert result.final_val_loss < rounds[0].initial_val_loss - 0.5


@pytest.mark.slow(ci=False)
def test_a_miner_that_does_half_of_its_work_is_paid_less(simulated):
    result, _ = simulated(miners=4, byzantine=1, attack="half_windows", rounds=16, data={"windows": 8})
    (lazy,) = (miner.pay for miner in result.miners if miner.hostile)
    assert lazy < 0.7 * min(miner.pay for miner in result.miners if not miner.hostile)


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize("attack", ["sign_flip", "backdoor"])
def test_the_aggregation_leaves_out_a_hostile_miner(simulated, attack):
    result, rounds = simulated(miners=5, byzantine=1, attack=attack, rounds=10, data={"windows": 4})
    assert np.mean([each.hostile_share for each in result.rounds[5:]]) < 0.05
    assert result.final_val_loss < rounds[0].initial_val_loss - 0.5


@pytest.mark.slow
def test_its_run_is_resumed_and_sampled_but_not_exported_as_a_gpt2(simulated, tmp_path):
    run = {"dir": str(tmp_path / "run")}
    simulated(miners=2, rounds=1, run=run)
    _, (second,) = simulated(miners=2, rounds=2, run=run)
    assert second.round == 2
    assert fedgpt2.sample(run["dir"], prompt="The", tokens=40, device="cpu")
    with pytest.raises(UsageError, match="toy"):
        fedgpt2.export(run["dir"], tmp_path / "export")
