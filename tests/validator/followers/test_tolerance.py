"""Rounding stays within the allowance through every codec; a small wrong step does not."""

import pytest
import torch

from fedgpt2.config import Optimizer
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model_spec import ModelSpec, TensorSpec
from fedgpt2.network.link.blobs import Blob
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.training import codec
from fedgpt2.training.optim.server_optimizer import ServerOptimizer
from fedgpt2.types import Trust
from fedgpt2.validator.followers.fairness import ROUNDS, Fairness
from fedgpt2.validator.followers.tolerance import added, allowance_of, distances, sent_distances, worst

TENSORS = {
    "h.0.attn.c_attn.weight": TensorSpec((16, 48), "matrix", parts=3),
    "ln_f.bias": TensorSpec((16,), "vector"),
    "wte.weight": TensorSpec((4096, 16), "embedding"),
}
SPEC = ModelSpec(TENSORS, 0, 0)
SCHEMA = SPEC.schema
LR = 0.01


def drawn(generator, scale):
    values = FlatState(SCHEMA)
    values.flat.normal_(generator=generator).mul_(scale)
    return values


def sent(name, weights, held):
    """The update from `held` to `weights`, and the weights that miners have after it."""
    which, change = codec.get(name, "update"), weights.flat - held.flat
    body = which.encode(SCHEMA, change)
    which.decode_into(which.open(body.header[PREFIX:], SCHEMA, body.data.nbytes), body.data, change)
    return Blob.of(name, body.header, body.data, base="0" * 64), FlatState(SCHEMA, held.flat + change)


@pytest.mark.slow
@pytest.mark.parametrize("name", codec.names("update"))
def test_an_honest_leader_in_bf16_passes_until_it_steps_too_far(name):
    generator = torch.Generator().manual_seed(0)
    held, allowed = drawn(generator, 0.02), {}
    ours, theirs = (ServerOptimizer(Optimizer("muon_whitened"), held.clone(), SPEC) for _ in range(2))
    ours.precision, theirs.precision = "fp32", "bf16"
    for number in range(1, 9):
        gradient, before = drawn(generator, 1e-3), ours.weights.clone()
        rank_one = torch.outer(torch.randn(16, generator=generator), torch.randn(48, generator=generator))
        gradient.views["h.0.attn.c_attn.weight"].copy_(rank_one)
        ours.prepare(gradient)
        theirs.prepare(FlatState(SCHEMA, gradient.flat * (1 + drawn(generator, 1e-7).flat)))
        ours.step(LR)
        theirs.step(LR)
        allowed = added(allowed, allowance_of(before, ours.weights, SPEC, ours.config, LR))
        honest = sent(name, theirs.weights, held)
        assert worst(sent_distances(ours.weights, held, *honest, gradient), allowed).ratio < 1
        assert worst(distances(ours.weights, theirs.weights), allowed).ratio < 1
        if number == 1:
            wrong = sent(name, FlatState(SCHEMA, torch.lerp(before.flat, theirs.weights.flat, 2.0)), held)
            assert worst(sent_distances(ours.weights, held, *wrong, gradient), allowed).ratio > 1
        held = honest[1]


def test_weights_that_are_not_numbers_are_beyond_any_allowance():
    weights, broken = FlatState(SCHEMA), FlatState(SCHEMA)
    broken.views["ln_f.bias"][0] = torch.nan
    excess = worst(distances(weights, broken), dict.fromkeys(SCHEMA, 1.0))
    assert (excess.name, excess.ratio > 1) == ("ln_f.bias", True)


@pytest.mark.parametrize(
    ("stated", "proven", "words"),
    [
        ((0, 1, 1, 1), "abcd", "a had too little"),
        ((5, 1, 1, 1), "bcd", "a had too much"),
        ((0, 1, 1, 1), "bcd", None),
        ((0, 1, 1, 1), "ab", None),
        ((1, 2, 1, 2), "abcd", None),
    ],
)
def test_only_lasting_differences_about_known_miners_are_unfair(stated, proven, words):
    fairness, own, trust = Fairness(), dict.fromkeys("abcd", 1.0), dict.fromkeys(proven, Trust(proven=True))
    odd = dict(zip("abcd", stated, strict=True))
    rounds = [*[odd] * (ROUNDS - 1), own, *[odd] * (ROUNDS + 1)]
    found = [(number, each) for number, by in enumerate(rounds, 1) for each in fairness.add(by, own, trust)]
    assert [(number, words in each.detail, each.proof) for number, each in found] == [(2 * ROUNDS, True, False)] * bool(
        words
    )
