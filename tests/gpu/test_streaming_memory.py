"""What streaming takes on a miner's GPU is what its way of training says, and the miner passes exact checks."""

import threading
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from msgspec import structs

from fedgpt2.miner.answer_encoding import HonestEncoder
from fedgpt2.miner.trainer import Trainer
from fedgpt2.miner.training_core import TrainingCore
from fedgpt2.model.network import random_weights
from fedgpt2.protocol.messages import Assignment, Caps, Order
from fedgpt2.protocol.step_log import STATE
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.optim.diloco import OwnWeights
from fedgpt2.types import ModelShape
from tests.gpu import second_device
from tests.gpu.federation import kinds
from tests.gpu.isolated import isolated

PLANNED = ("--data.windows", "auto", "--optimizer.batch", 128, "--run.eval_every", 100, "--ranking.tokens", "auto")
STREAMING = (*PLANNED, "--optimizer.lr", 0.005, "--round.streaming", "on", "--model.preset", "1x1x8x16")
SHAPE = ModelShape(2, 2, 64, 4, 700)  # the embedding has the same share as in `small`
WINDOWS = np.random.default_rng(0).integers(0, 700, (2, 5), np.uint16)
DIGEST = "0" * 64


def streaming_order(optimizer):
    steps = {"steps": 2, "next_steps": 2, "lr": 0.01, "momentum": 0.8, "beta2": 0.9, "weight_decay": 0.1}
    return Order(
        run_id=DIGEST,
        round=1,
        attempt=0,
        sender="validator",
        receiver="miner",
        parent=DIGEST,
        model=SHAPE,
        state=(),
        assignment=Assignment(manifest=DIGEST, manifest_length=2, slot=0, pages=(0,), windows=((0, 1),)),
        strategy="streaming",
        answer_codecs=("fragment0of4x4",),
        caps=Caps(answer_bytes=1 << 30),
        budget_seconds=60.0,
        ext={"stream": steps | {"optimizer": optimizer}, "log": {"seed": DIGEST, "windows": 1}},
    )


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
@isolated
def test_the_peak_exceeds_that_of_a_gradient_by_at_most_the_stated_buffers(optimizer):
    second_device.install()
    device = torch.device("cuda:0")
    order = streaming_order(optimizer)
    weights = random_weights(SHAPE, 0).to(device)
    core = TrainingCore(Trainer(device, Exact(1, "fp32")), OwnWeights(), weights.empty_like())

    def peak_after(order):
        core.answer(order, DIGEST, nullcontext(weights), WINDOWS, HonestEncoder(), threading.Event())
        return second_device.state.peak / weights.flat.nbytes

    gradient = structs.replace(order, strategy="mean_gradient", answer_codecs=("fp32",), ext={"log": order.ext["log"]})
    before = peak_after(gradient)
    further = peak_after(order) - before
    stated = algorithm_of_order(order).buffers
    assert stated - 2 < further <= stated, further


@pytest.mark.slow
@isolated
def test_states_take_one_more_copy_of_the_weights_and_cross_to_the_host_once():
    second_device.install()
    device = torch.device("cuda:0")
    weights = random_weights(SHAPE, 0).to(device)
    core = TrainingCore(Trainer(device, Exact(1, "fp32")), OwnWeights(), weights.empty_like())

    def measured(label, *, states):
        order = streaming_order("adamw")
        order = structs.replace(order, ext=order.ext | {"log": order.ext["log"] | {"states": states}})
        with second_device.label(label):
            core.answer(order, DIGEST, nullcontext(weights), WINDOWS, HonestEncoder(), threading.Event())
        return second_device.state.peak / weights.flat.nbytes, second_device.counts[label]

    measured("first", states=False)
    peak, counts = measured("without", states=False)
    measured("first", states=True)
    peak_with_states, with_states = measured("with", states=True)
    assert 1 <= round(peak_with_states - peak, 3) < 1.1
    state = STATE.data_bytes(len(weights.flat))
    further = {name: with_states[name] - counts[name] for name in ("d2h_bytes", "h2d_bytes", "pageable_bytes")}
    sketches = 2 * 1024 * 4
    limits = 2 * len(weights.schema) * 4
    assert further == {"d2h_bytes": 2 * state + sketches, "h2d_bytes": limits, "pageable_bytes": sketches + limits}
    assert with_states["pinned_bytes"] == counts["pinned_bytes"]


@pytest.mark.slow
@kinds("cuda")
@pytest.mark.parametrize("fast", [False, True])
def test_a_streaming_miner_on_a_gpu_passes_exact_checks(gpus, fast):
    miner = gpus.miner("M0", "--gradient.compile", "auto", fast=fast)
    gpus.validator([miner], *STREAMING, rounds=4, drawing=True).ended(0)
    openings = [each for row in gpus.rows() for each in row["evidence"].get("openings", ())]
    assert {each["outcome"] for each in openings} == {"uploaded"}
    assert all("state" in each and each["cosine"] > 0.995 for each in openings), openings
    assert not miner.lines("no longer used")


@pytest.mark.slow(ci=False)
@kinds("cuda")
def test_miners_with_room_stream_to_a_validator_on_a_gpu(gpus):
    gpus.validator([gpus.miner("M0"), gpus.miner("M1")], *STREAMING, rounds=4).ended(0)
    for row in gpus.rows()[1:]:
        assert "streaming" in row["plan"]
        assert [miner["status"] for miner in row["miners"]] == ["admitted"] * 2
