"""The miner's half of streaming: it trains each window once, with the settings of the run."""

import threading
from contextlib import nullcontext
from dataclasses import replace

import numpy as np
import pytest
import torch
from msgspec import structs

from fedgpt2.config import Model, Optimizer, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.errors import ProtocolError
from fedgpt2.miner.answer_encoding import HonestEncoder
from fedgpt2.miner.trainer import Trainer
from fedgpt2.miner.training_core import HeadStart, TrainingCore
from fedgpt2.model.network import build_network, random_weights
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.protocol.deal import Range
from fedgpt2.protocol.messages import BlobRef
from fedgpt2.protocol.round_record import PlanRecord, StreamRecord
from fedgpt2.protocol.work_log import log_request, read_log
from fedgpt2.training.algorithms import algorithm_of, algorithm_of_order
from fedgpt2.training.algorithms.optimizer_steps import take_steps
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.optim.diloco import OwnWeights
from fedgpt2.training.optim.flat_optimizer import FlatOptimizer
from fedgpt2.types import ModelShape
from fedgpt2.validator.miners.orders import OrderBook
from tests.miner.conftest import corpus, signers, source  # noqa: F401

SHAPE = ModelShape(1, 1, 8, 16, 258)
TEXT = np.random.default_rng(0).integers(0, 257, (4, 8, 17), np.uint16)  # by round
EXACT = Exact(8, "fp32")
GO = threading.Event()
RATE = 0.01
MINER = ConnectedMiner("miner", "here", computes_ahead=True, reads_optimizer=True)
STREAM = StreamRecord(
    fragment=0,
    fragments=6,
    answer_bits=4,
    update_bits=4,
    steps=4,
    momentum=0.0,
    seconds=1.0,
    next_steps=4,
    next_tokens={"miner": 4 * 16},
)


@pytest.fixture
def order(corpus, signers):  # noqa: F811
    """Write the order of a streaming round as a validator does."""

    def written(number, windows=4, early=4, miner=MINER, **settings):
        config = resolve(ValidatorConfig(model=Model("1x1x8x16"), optimizer=Optimizer(**{"name": "muon"} | settings)))
        plan = PlanRecord(limit="time", streaming=STREAM)
        instructions = algorithm_of(config, plan).instructions(config, plan, RATE)
        state = [BlobRef(digest="0" * 64, length=99, codec="fp32")]
        book = OrderBook(config, corpus, signers[1], "ab" * 32)
        (issued,) = book.write(
            number, 0, "0" * 64, state, [(miner, 0)], instructions, {"miner": windows}, logs={"miner": 16 * early}
        )
        return structs.replace(issued.order, model=SHAPE)

    return written


@pytest.fixture
def core():
    cpu = torch.device("cpu")
    return TrainingCore(Trainer(cpu, EXACT), OwnWeights(), start().empty_like())


def start():
    return random_weights(SHAPE, 0)


def answer(core, order, head=None):
    windows = TEXT[order.round, : order.n_windows]
    return core.answer(order, "0" * 64, nullcontext(start()), windows, HonestEncoder(), GO, head)


def answer_and_go_on(core, order, most=4):
    answer(core, order)
    head = HeadStart.after(order)
    head.most = most
    core.work_ahead(head, start(), TEXT[order.round + 1, :4], GO)
    return head


def plain_loop(windows, **settings):
    """Return the weights after one step for each window."""
    optimizer = FlatOptimizer(Optimizer(**settings), start(), SHAPE.spec())
    model = build_network(SHAPE, optimizer.weights)
    batches = [(window[None], RATE) for window in windows]
    list(take_steps(model, batches, strategy=EXACT, optimizer=optimizer, gradient=start(), stop=GO))
    return optimizer.weights.flat


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ahead", "changes", "kept"),
    [(3, {}, True), (4, {"windows": 2}, True), (3, {"early": 0}, True), (3, {}, False)],
    ids=["as named", "the order shrinks", "the log does not fit", "the head start is dropped"],
)
def test_each_window_is_trained_once(core, order, ahead, changes, kept):
    head = answer_and_go_on(core, order(1), ahead)
    second = order(2, **changes)
    contribution, body = answer(core, second, head if kept else None)

    torch.testing.assert_close(core.own.optimizer.weights.flat, plain_loop([*TEXT[1, :4], *TEXT[2, :4]]))
    assert contribution.tokens == 16 * second.n_windows
    assert len(read_log(second, body.header)) == len(log_request(second).parts(second.n_windows))


@pytest.mark.parametrize(("first", "fits"), [(0, True), (4, False)])
def test_work_ahead_counts_only_for_the_sequences_that_it_was_on(core, order, first, fits):
    def from_sequence(stated, number):
        text = structs.replace(stated.assignment, pages=(), windows=(), sequences=(Range(0, number, number + 4),))
        return structs.replace(stated, assignment=text)

    head = HeadStart(from_sequence(HeadStart.after(order(1)).order, 0))
    core.work_ahead(head, start(), TEXT[2, :4], GO)
    second = from_sequence(order(2), first)
    assert head.expect(second) is fits
    answer(core, second)
    assert core.own.optimizer.steps == (4 if fits else 8)


def test_a_round_whose_answer_was_lost_is_trained_again(core, order):
    answer(core, order(1))
    answer(core, order(1))
    assert core.out.norm() > 0
    assert core.own.optimizer.steps == 8


TYPED = [{"clip": 0.0}, {"eps": 0.1}, {"name": "adamw", "momentum": 0.5, "beta2": 0.7}, {"weight_decay": 3.0}]


@pytest.mark.slow
@pytest.mark.parametrize("settings", TYPED, ids=str)
def test_streaming_steps_have_the_typed_settings(core, order, settings):
    answer_and_go_on(core, order(1, **settings))
    torch.testing.assert_close(core.own.optimizer.weights.flat, plain_loop([*TEXT[1, :4], *TEXT[2, :4]], **settings))


@pytest.mark.parametrize(
    ("preset", "settings", "eps"),
    [
        ("nano", {}, 5e-6),
        ("nano", {"batch": 81_920}, 5e-7),
        ("nano", {"eps": 1e-9}, 1e-9),
        ("nano", {"name": "adamw"}, 1e-8),
        ("scale", {"name": "muon_whitened"}, 1e-8),
    ],
)
def test_miners_damp_rare_tokens_only_in_a_large_whitened_embedding(preset, settings, eps):
    config = resolve(ValidatorConfig(model=Model(preset), optimizer=Optimizer(**settings)))
    plan = PlanRecord(limit="time", streaming=STREAM)
    stated = algorithm_of(config, plan).instructions(config, plan, RATE).optimizer
    assert Optimizer(**stated).eps == pytest.approx(eps, rel=0.05)


def test_only_miners_that_announce_it_get_the_settings(order):
    assert "optimizer" not in order(1, clip=0.5, miner=replace(MINER, reads_optimizer=False)).ext


@pytest.mark.parametrize("entry", [{"name": "some.module:Rule"}, {"clip": -1}, {"momentum": 1}, {"eps": 1e300}, 3])
def test_malformed_settings_are_refused(order, entry):
    malformed = order(1)
    malformed.ext["optimizer"] = entry
    with pytest.raises(ProtocolError, match=r"ext\.optimizer"):
        algorithm_of_order(malformed).check_order(malformed)
