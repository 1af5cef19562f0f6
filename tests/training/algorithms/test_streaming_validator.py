"""The validator's half of streaming: fragments stay small, a bias shows in them, and gradients can follow them."""

from types import SimpleNamespace

import pytest
import torch
from msgspec import structs

from fedgpt2.config import Limits, Optimizer
from fedgpt2.miner.answer_encoding import ComputeResult, describe
from fedgpt2.model.network import random_weights
from fedgpt2.network.link.blobs import Blob
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.interface import IssuedOrder, OrderResult, ReceivedContribution, Traffic
from fedgpt2.protocol.streaming import Fragment
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.training import codec
from fedgpt2.training.optim.server_optimizer import ServerOptimizer
from fedgpt2.types import Trust
from fedgpt2.validator.aggregation.interface import Admitted
from fedgpt2.validator.aggregation.registry import combine, terms
from fedgpt2.validator.audit.round_seed import RoundSeed
from fedgpt2.validator.step.admission import admit
from fedgpt2.validator.step.update import aggregate
from tests.miner.conftest import corpus, signers, source  # noqa: F401
from tests.training.algorithms.test_streaming_miner import SHAPE, order  # noqa: F401

SIZE = SHAPE.spec().parameters
MINERS = [f"miner {i}" for i in range(8)]
ESTABLISHED = dict.fromkeys(MINERS, Trust(share=1.0, proven=True, history=1.0))


@pytest.fixture
def admitted(order):  # noqa: F811
    """Admit a fragment of each row; the sizes of the buffers that this takes are added to `leased`."""
    usual = order(1)
    del usual.ext["log"]

    def result(hotkey, row, fragment):
        ordered = structs.replace(usual, receiver=hotkey, answer_codecs=(fragment.name,))
        which = codec.get(fragment.name, "gradient")
        body = which.encode(SHAPE.schema(), row)
        blob = Blob.of(fragment.name, body.header, body.data)
        received = ReceivedContribution(
            contribution=describe(ordered, "0" * 64, ComputeResult(1.0, 64, 0.0), blob.ref),
            layout=which.open(body.header[PREFIX:], SHAPE.schema(), body.data.nbytes),
            header=body.header,
            data=body.data,
        )
        issued = IssuedOrder(ConnectedMiner(hotkey, hotkey), ordered, None, "0" * 64, 64)
        return OrderResult(issued=issued, traffic=Traffic(), received=received)

    def gradients(rows, fragment, leased):
        def lease(name, size):
            leased.append(size)
            return memoryview(bytearray(size))

        results = [result(hotkey, row, fragment) for hotkey, row in zip(MINERS, rows, strict=True)]
        return [each.gradient for each in admit(results, Limits(), lease)]

    return gradients


def noise(seed):
    return torch.randn(len(MINERS), SIZE, generator=torch.Generator().manual_seed(seed)) / 100


def combined(gradients, history, rule="default", trust=None):
    by = terms(rule, len(MINERS), 0)
    seed = RoundSeed(bytes(32), 1, ())
    plain_text = SimpleNamespace(manifest=SimpleNamespace(packed=False))
    return aggregate(rule, by, gradients, history, seed, out=torch.ones(SIZE), corpus=plain_text, trust=trust)


@pytest.mark.slow
def test_a_constant_bias_of_an_established_miner_is_found(admitted):
    history = {}
    left_out = []
    for number in range(60):
        rows = noise(number)
        rows[0] = noise(1000)[0]
        result = combined(admitted(rows, Fragment(number % 6, 6, 4), []), history, trust=ESTABLISHED)
        history = result.history
        left_out.append([hotkey for hotkey, weight in result.weights.items() if not weight])
    assert left_out[42:] == [MINERS[:1]] * 18


def test_admitted_fragments_take_the_memory_of_their_own_values(admitted):
    leased = []
    admitted(noise(0), Fragment(1, 6, 2), leased)
    assert 0 < sum(leased) < noise(0).nbytes / 5


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["default", "mean", "median", "nnm_trimmed_mean"])
@pytest.mark.parametrize("index", range(2))  # one of them has the incomplete last block
def test_their_aggregate_is_that_of_the_whole_vectors(admitted, rule, index):
    fragment = Fragment(index, 2, 2)
    rows = noise(0)
    found = combined(admitted(rows, fragment, []), {}, rule)
    for row in rows:
        codec.round_trip(codec.get(fragment.name, "gradient"), SHAPE.schema(), row)
    whole = Admitted(MINERS, [*rows], rows.norm(dim=1).tolist(), [64] * len(MINERS))
    combine(rule, found.by, whole, {}, wanted := torch.empty(SIZE))
    torch.testing.assert_close(found.values, wanted)


@pytest.mark.parametrize("in_place", [False, True])
def test_outer_steps_do_not_change_the_size_of_adams_steps(in_place):
    def weights_after(outer_steps):
        optimizer = ServerOptimizer(Optimizer("adamw"), random_weights(SHAPE, 0), SHAPE.spec())
        for _ in range(outer_steps):
            optimizer.prepare_outer(optimizer.weights.empty_like(), Fragment(0, 6, 4), 0.5, 1.0)
            optimizer.step(1.0)
        for seed in range(1, 4):
            if in_place:
                optimizer.update(random_weights(SHAPE, seed), 0.01)
            else:
                optimizer.prepare(random_weights(SHAPE, seed))
                optimizer.step(0.01)
        return optimizer.weights.flat

    torch.testing.assert_close(weights_after(200), weights_after(0))
