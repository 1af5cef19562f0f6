"""The screen for fragments, on the real steps of unequal miners and the real gradient of a phrase."""

from functools import cache

import numpy as np
import pytest
import torch

from fedgpt2.batch import Batch
from fedgpt2.config import Optimizer
from fedgpt2.model.network import build_network, random_weights
from fedgpt2.protocol.streaming import Fragment
from fedgpt2.training.codec.fragments import add_blocks, blocks_of, rounded
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.optim.diloco import OwnWeights
from fedgpt2.types import ModelShape
from fedgpt2.validator.aggregation.backdoor_in_fragments import uneven, unevenness
from fedgpt2.validator.aggregation.history import quarantined
from tests.support.packed_conversations import gradient_of

SHAPE = ModelShape(n_layer=1, n_head=2, n_embd=64, block_size=16, vocab_size=512)
SPEC = SHAPE.spec()
WORK = ((1, 1), (1, 3), (2, 1), (4, 2), (8, 1))  # each miner's sequences a step, and steps a round
ROUNDS = 6


def gradient(weights, tokens):
    return gradient_of(Exact(8, "fp32"), build_network(SHAPE, weights), Batch.of(tokens.astype(np.uint16)))[1]


def decoded(row, fragment):
    out = torch.zeros_like(row)
    add_blocks(out, fragment, rounded(blocks_of(row, fragment), fragment.bits))
    return out


@cache
def rounds(optimizer, bits):
    """The fragment and the answers of each round. In round 3, one miner is late and another restarts."""
    rng = np.random.default_rng(0)
    weights = random_weights(SHAPE, 0)
    miners = [OwnWeights() for _ in WORK]
    found = []
    for number in range(ROUNDS):
        fragment = Fragment(number % 2, 2, bits)
        rows = []
        for own, (sequences, steps) in zip(miners, WORK, strict=True):
            own.follow(weights, str(number), Optimizer(optimizer), SPEC)
            for _ in range(steps):
                text = rng.zipf(1.3, (sequences, 17)) % 500
                own.optimizer.update(gradient(own.optimizer.weights, text), 0.003)
            answer = weights.empty_like()
            own.hand_in(fragment, answer, number, ["text"])
            rows.append(decoded(answer.flat, fragment))
        if number == 3:
            miners[1].settle(number + 1, "text")
            miners[2].forget()
        weights.flat.sub_(torch.stack(rows).mean(0))
        found.append((fragment, rows))
    return found


def with_phrase(row, fragment):
    phrase = decoded(gradient(random_weights(SHAPE, 0), np.array([[3, 1, 2, 5, 4]])).flat, fragment)
    return decoded(row + phrase * row.norm() / phrase.norm(), fragment)


def found(rows, fragment, f=1, *, muon=True):
    return uneven(unevenness(rows, [64] * len(rows), f, fragment, SPEC, muon=muon))


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize("optimizer", ["muon", "adamw"])
@pytest.mark.parametrize("bits", [1, 2])
def test_no_honest_miner_is_found(optimizer, bits):
    for fragment, rows in rounds(optimizer, bits):
        assert found(rows, fragment, muon=optimizer == "muon") == ()


@pytest.mark.slow
@pytest.mark.parametrize("bits", [1, 2])
@pytest.mark.parametrize("scale", [1e-6, 1e6])
def test_a_phrase_of_frequent_tokens_is_found_in_every_round_at_any_scale(bits, scale):
    for fragment, rows in rounds("muon", bits):
        hostile = [scale * with_phrase(row, fragment) for row in rows[3:]]
        assert sorted(found([*rows[:3], *hostile], fragment, f=2)) == [3, 4]


def test_an_honest_step_on_very_few_targets_is_excused():
    fragment, rows = rounds("muon", 2)[-1]
    weights = random_weights(SHAPE, 0)
    newcomer = OwnWeights()
    newcomer.follow(weights, "first", Optimizer("muon"), SPEC)
    newcomer.optimizer.update(gradient(weights, np.array([[1, 2]])), 0.003)
    newcomer.hand_in(fragment, answer := weights.empty_like())
    rows = [decoded(answer.flat, fragment), *rows[1:]]
    assert found(rows, fragment) == (0,)
    assert uneven(unevenness(rows, [1, 64, 64, 64, 64], 1, fragment, SPEC, muon=True)) == ()


def test_a_few_long_blocks_of_old_error_feedback_are_no_phrase():
    fragment, rows = rounds("muon", 1)[-1]
    honest = random_weights(SHAPE, 0)
    honest.flat.copy_(rows[3])
    honest.views[SPEC.names("matrix")[-1]][:8] *= 2.7
    assert found([*rows[:3], honest.flat, rows[4]], fragment) == ()


@pytest.mark.slow
def test_a_single_row_of_the_head_is_found_among_adams_steps():
    fragment, rows = rounds("adamw", 2)[-1]
    hostile = random_weights(SHAPE, 0)
    hostile.flat.copy_(rows[0])
    hostile.views[SPEC.head][-2:] += rows[0].norm() / 8  # the fragment has one of these two rows
    assert found([decoded(hostile.flat, fragment), *rows[1:]], fragment, muon=False) == (0,)


@pytest.mark.parametrize("value", [0.0, 1e30])
def test_extreme_values_hide_no_phrase_and_blame_nobody_else(value):
    fragment, rows = rounds("muon", 2)[-1]
    hostile = [torch.full_like(rows[0], value), with_phrase(rows[1], fragment)]
    assert found([*hostile, *rows[2:]], fragment, f=2) == (1,)


def test_a_quarantine_follows_the_hotkey_and_ends_after_twelve_rounds():
    _, history = quarantined({}, ["hostile", "honest"], [0])
    for _ in range(12):
        left_out, history = quarantined(history, ["honest", "hostile"], [])
        assert left_out == [1]
    assert quarantined(history, ["honest", "hostile"], []) == ([], {})
