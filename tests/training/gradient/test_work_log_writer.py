"""Sketches follow spec/checks.md, and a log does not depend on how a miner divides its computing."""

import threading

import numpy as np
import pytest
import torch
from blake3 import blake3
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgpt2.config import Gradient
from fedgpt2.errors import Reason, Refused, UsageError
from fedgpt2.model.network import build_network, random_weights
from fedgpt2.protocol.tensors import PREFIX, metadata, write_header
from fedgpt2.protocol.work_log import LogRequest, with_log
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.sketch import Sketcher
from fedgpt2.training.gradient.strategy import Result
from fedgpt2.training.gradient.work_log_writer import LogWriter, writes_log
from fedgpt2.types import ModelShape

SEED = "ab" * 32
SHAPE = ModelShape(n_layer=1, n_head=1, n_embd=8, block_size=8, vocab_size=200)
WINDOWS = np.random.default_rng(0).integers(0, 200, (7, 9))


def computed(strategy, windows):
    model = build_network(SHAPE, random_weights(SHAPE, 0))
    out = model.weights.empty_like()
    strategy(model, windows, out=out, stop=threading.Event())
    return out.flat


@pytest.mark.parametrize("size", [5, 1024, 3001, 270_001])
def test_a_sketch_is_what_the_protocol_says(size):
    values = np.random.default_rng(size).integers(-9, 9, size).tolist()
    stream = blake3((7).to_bytes(8, "little"), key=bytes.fromhex(SEED)).digest(size // 8 + 1)
    rows = size // 1024
    expected = [0] * 1024
    for i, value in enumerate(values):
        place = 64 * (i // (64 * rows)) + i % 64 if i < 1024 * rows else i % 1024
        expected[place] += -value if stream[i // 8] >> (i % 8) & 1 else value
    assert Sketcher(SEED, 7)(torch.tensor(values).float()).tolist() == expected


def test_the_golden_log(golden):
    sketch = Sketcher(SEED, 7)(torch.arange(2500.0) % 101).double().numpy()
    text = metadata(with_log(write_header({"a": (1,)}, "F32"), sketch[None])[PREFIX:])["work_log"]
    golden("work_log.json", {"seed": SEED, "round": 7, "first_sums": sketch[:8].tolist(), "work_log": text})


@pytest.mark.slow
@settings(max_examples=25)
@given(part=st.integers(1, 8), micro_batch=st.integers(1, 8), calls=st.integers(1, 4), plain=st.booleans())
def test_neither_micro_batches_nor_calls_change_log_or_gradient(part, micro_batch, calls, plain):
    request = LogRequest(SEED, part)
    writer = LogWriter(request, 3)
    exact = Exact(micro_batch, "fp32")
    for windows in np.array_split(WINDOWS, calls):
        logged = computed(writer.logging(exact.__call__ if plain else exact), windows)
        torch.testing.assert_close(logged, computed(exact, windows))
    expected = [Sketcher(SEED, 3)(computed(exact, WINDOWS[each])).numpy() for each in request.parts(7)]
    np.testing.assert_allclose(writer.sketches(), expected, atol=1e-5)


@pytest.mark.parametrize(
    ("asked", "fits"),
    [
        (LogRequest(SEED, 2, early=3), True),
        (LogRequest(SEED, 4, early=6), True),
        (LogRequest(SEED, 1, early=3), False),
        (LogRequest(SEED, 2, early=2), False),
        (LogRequest("cd" * 32, 2, early=3), False),
    ],
)
def test_what_was_logged_ahead_serves_only_an_order_that_it_fits(asked, fits):
    writer = LogWriter(LogRequest(SEED, 2), 3)
    computed(writer.logging(Exact(8, "fp32")), WINDOWS[:3])
    assert writer.continue_for(asked) is fits


def test_a_gradient_with_nan_is_a_failure():
    def broken(model, windows, *, out, stop):
        out.flat.fill_(float("nan"))
        return Result(1.0, 8)

    writer = LogWriter(LogRequest(SEED, 2), 3)
    computed(writer.logging(broken), WINDOWS)
    with pytest.raises(Refused, match="compute_failed"):
        writer.sketches()


def test_a_state_that_is_a_view_is_copied_while_its_gradient_is_computed():
    writer = LogWriter(LogRequest(SEED, 2, states=True), 3)
    scratch = bytearray(4)
    for state, windows in ((b"one.", WINDOWS[:3]), (b"two.", WINDOWS[3:])):
        scratch[:] = state
        writer.name_weights(SEED, memoryview(scratch), 0.5)
        computed(writer.logging(Exact(8, "fp32")), windows)
    digests = [blake3(state).hexdigest() for state in (b"one.", b"two.")]
    assert writer.step_log().steps == [(3, 0.5, SEED, digests[0]), (7, 0.5, SEED, digests[1])]
    assert writer.states == dict(zip(digests, (b"one.", b"two."), strict=True))


@pytest.mark.parametrize("state", [b"state", memoryview(b"state"), None])
def test_a_step_whose_gradient_fails_is_not_logged(state):
    def cancelled(model, windows, *, out, stop):
        raise Refused(Reason.CANCELLED)

    writer = LogWriter(LogRequest(SEED, 2, states=True), 3)
    writer.name_weights(SEED, state, 0.5)
    with pytest.raises(Refused, match="cancelled"):
        computed(writer.logging(cancelled), WINDOWS)
    computed(writer.logging(Exact(8, "fp32")), WINDOWS)
    assert [step.end for step in writer.step_log().steps] == [7]


def test_a_users_own_method_gets_a_log_only_on_request():
    assert writes_log(Gradient())
    assert not writes_log(Gradient(log="off"))
    assert not writes_log(Gradient(), own_strategy=True)
    assert not writes_log(Gradient(strategy="plugin"))
    assert writes_log(Gradient(strategy="plugin", log="on"))
    with pytest.raises(UsageError, match="auto, on, off"):
        writes_log(Gradient(log="yes"))
