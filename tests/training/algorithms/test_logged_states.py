"""Whatever path an order takes through a miner, each step in its log can be recomputed from the kept state."""

import threading
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import structs

from fedgpt2.miner.answer_encoding import HonestEncoder
from fedgpt2.miner.trainer import Trainer
from fedgpt2.miner.training_core import HeadStart, TrainingCore
from fedgpt2.model.network import build_network, random_weights
from fedgpt2.protocol.digests import blob_digest
from fedgpt2.protocol.messages import Assignment
from fedgpt2.protocol.step_log import NO_DISTANCE, folded, pieces_of, read_steps
from fedgpt2.protocol.work_log import log_request, read_log
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.training.codec.distance import add_distance, state_bytes
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.sketch import Sketcher
from fedgpt2.training.optim.diloco import OwnWeights
from fedgpt2.types import ModelShape
from tests.network.link.orders import issue

SHAPE = ModelShape(1, 1, 8, 8, 258)
TEXT = np.random.default_rng(0).integers(0, 257, (4, 9, 9), np.uint16)  # by round
EXACT = Exact(8, "fp32")
GO = threading.Event()
SEED = "ab" * 32
PARENTS = {number: f"{number:064}" for number in (1, 2, 3)}


def broadcast(parent):
    return random_weights(SHAPE, int(parent))


def order(number, windows=6, *, steps=3, part=2, lr=0.05, states=True, states_ahead=True, fragment="fragment0of6x4"):
    def log(states):
        return {"seed": SEED, "windows": part, "early": windows, "states": states}

    text = {"pages": (0,), "windows": (tuple(range(windows)),)}
    optimizer = {"optimizer": "adamw", "momentum": 0.8, "beta2": 0.9, "weight_decay": 0.1}
    ext = {
        "stream": {"steps": steps, "next_steps": steps, "lr": lr, **optimizer},
        "log": log(states),
        "ahead": {**text, "log": log(states_ahead)},
    }
    assignment = Assignment(manifest=SEED, manifest_length=9, slot=0, **text)
    fields = {"strategy": "streaming", "answer_codecs": (fragment,), "assignment": assignment, "ext": ext}
    stated = issue(round=number, parent=PARENTS[number], model=SHAPE, **fields).order
    return structs.replace(stated, caps=structs.replace(stated.caps, answer_bytes=1 << 20))


def new_core():
    return TrainingCore(Trainer(torch.device("cpu"), EXACT), OwnWeights(), broadcast(PARENTS[1]).empty_like())


def answer(core, order, head=None, held=None):
    """Return the log of the steps, after checking each piece and each part against the kept states."""
    windows = TEXT[order.round, : order.n_windows]
    weights = nullcontext(broadcast(held or order.parent))
    header = core.answer(order, SEED, weights, windows, HonestEncoder(), GO, head, held)[1].header
    parts = read_log(order, header)
    log = read_steps(order, header, parts)
    if log is None:
        return None
    request = log_request(order)
    of_windows = []
    for piece, claimed in zip(pieces_of(request, log.steps), log.sketches, strict=True):
        step = next(step for step in log.steps if piece.start < step.end)
        model = build_network(SHAPE, weights_of(core, step))
        gradient = model.weights.empty_like()
        EXACT(model, windows[piece], out=gradient, stop=GO)
        sketch = Sketcher(SEED, order.round)(gradient.flat).double().numpy()
        assert_near(claimed, folded(sketch[None])[0])
        of_windows += [sketch] * len(windows[piece])
    for part, claimed in zip(request.parts(order.n_windows), parts, strict=True):
        assert_near(claimed, np.mean(of_windows[part], 0))
    return log


def weights_of(core, step):
    weights = broadcast(step.base)
    if step.state != NO_DISTANCE:
        state = core.trainer.states.read(step.state, 0, state_bytes(SHAPE.schema()))
        assert blob_digest(state) == step.state
        add_distance(memoryview(bytearray(state)), broadcast(step.base), step.reach, weights)
    return weights


def assert_near(claimed, true):
    assert np.linalg.norm(claimed - true) < 8 / 254 * np.linalg.norm(true)  # what a byte may lose of 64 values


def go_on(core, answered, most=6, held=None):
    head = HeadStart.after(answered)
    head.most = most
    core.work_ahead(head, broadcast(held or answered.parent), TEXT[answered.round + 1, :6], GO, held)
    return head


def bases(log):
    return [int(step.base) for step in log.steps]


@pytest.mark.slow
@settings(max_examples=15)
@given(windows=st.integers(1, 9), steps=st.integers(1, 5), part=st.integers(1, 5))
def test_steps_may_cut_the_parts_in_any_way(windows, steps, part):
    asked = order(1, windows, steps=steps, part=part)
    log = answer(new_core(), asked)
    assert [step.end for step in log.steps] == algorithm_of_order(asked).part_ends(asked)
    assert {step.reach for step in log.steps} == {float(np.float32(0.05 * 6 * steps))}


@pytest.mark.slow
@pytest.mark.parametrize(("ahead", "expected"), [(2, [1, 2, 2]), (3, [1, 1, 2, 2]), (6, [1, 1, 1])])
def test_steps_that_were_taken_ahead_name_the_weights_of_the_round_before(ahead, expected):
    core = new_core()
    answer(core, order(1))
    assert bases(answer(core, order(2), go_on(core, order(1), ahead))) == expected


def test_in_duplex_rounds_a_step_names_the_weights_of_two_rounds_before():
    core = new_core()
    answer(core, order(1))
    answer(core, order(2), go_on(core, order(1)), held=PARENTS[1])
    assert bases(answer(core, order(3), go_on(core, order(2), 2, held=PARENTS[1]))) == [1, 3, 3]


@pytest.mark.slow
@pytest.mark.parametrize("keeps_head", [False, True], ids=["the head start is dropped", "it has no states"])
def test_windows_that_have_had_their_step_are_logged_at_the_broadcast_weights(keeps_head):
    core = new_core()
    first = order(1, states_ahead=not keeps_head)
    answer(core, first)
    head = go_on(core, first, 4)
    log = answer(core, order(2), head if keeps_head else None)
    assert [(step.end, step.state == NO_DISTANCE) for step in log.steps] == [(4, True), (6, False)]
    assert bases(log) == [2, 2]
    assert core.own.optimizer.steps == 6


def test_an_order_that_is_repeated_gets_a_log_of_its_own_and_the_first_one_stays_good():
    core = new_core()
    first = answer(core, order(1))
    second = answer(core, structs.replace(order(1), attempt=1))
    assert first.steps[-1].state != second.steps[-1].state
    weights_of(core, first.steps[-1])


def test_an_order_without_states_may_follow_steps_with_them():
    core = new_core()
    answer(core, order(1))
    assert answer(core, order(2, states=False), go_on(core, order(1), 2)) is None
    assert core.own.optimizer.steps == 6


def test_a_falling_rate_cuts_the_rounded_weights_but_not_the_miners_own():
    core = new_core()
    answer(core, order(1))
    last = answer(core, order(2, lr=1e-4)).steps[-1]
    base = broadcast(last.base).flat
    assert (weights_of(core, last).flat - base).square().mean().sqrt() <= 1.001 * last.reach
    assert (core.own.optimizer.weights.flat - base).square().mean().sqrt() > 10 * last.reach


def test_the_closing_round_has_the_reach_of_six_fragments():
    assert answer(new_core(), order(1, lr=0.5, fragment="fragment0of1x4")).steps[0].reach == 0.5 * 6 * 3
