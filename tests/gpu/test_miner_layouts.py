"""Wherever a streaming miner keeps its buffers, its answers and weights have the same bits."""

import threading

import pytest
import torch

from fedgpt2.config import Model
from fedgpt2.errors import Refused
from fedgpt2.miner.workspace import Workspace
from fedgpt2.training import on_host
from fedgpt2.training.codec import fragments
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.memory_table import MinerLayout, miner_layout
from fedgpt2.training.optim import optimizers
from tests.gpu import second_device
from tests.gpu.federation import kinds
from tests.gpu.isolated import isolated
from tests.gpu.streaming_miner import StreamingMiner
from tests.gpu.test_streaming_memory import SHAPE, STREAMING

DEVICE = torch.device("cuda:0")


def answers_in(layout, optimizer, states):
    """The digests of answers in all kinds of rounds, and the miner's weights after them."""
    workspace = Workspace(SHAPE.schema(), 1 << 20, DEVICE, layout=layout)
    miner = StreamingMiner(SHAPE, workspace, Exact(1, "fp32"), optimizer, states=states, length=4)
    found = [miner.answer("int4"), miner.answer("fragment0of3x2"), miner.answer("fragment1of3x4", is_late=True)]
    found += [miner.answer("fragment1of3x4"), miner.answer("fragment2of3x1", is_overtaking=True)]
    stop = threading.Event()
    stop.set()
    with pytest.raises(Refused):
        miner.answer("fragment0of3x2", stop=stop)
    found += [miner.answer(name) for name in ("fragment0of3x2", "fragment0of1x4", "int4", "fragment0of3x2")]
    return found, workspace.own.optimizer.weights.flat.cpu()


@pytest.mark.slow
@pytest.mark.parametrize(("optimizer", "states", "pinnable"), [("adamw", True, 1e12), ("muon", False, 0)])
@isolated
def test_all_layouts_give_the_same_bits_however_little_is_pinned(optimizer, states, pinnable):
    second_device.install()
    second_device.state.pinnable = pinnable
    wanted, weights = answers_in(MinerLayout.ROOMY, optimizer, states)
    fragments._BLOCKS_AT_A_TIME = 100
    on_host._AT_A_TIME = 50_000
    optimizers.ORTHOGONALISED = 10_000
    for layout in (MinerLayout.MIDDLE, MinerLayout.LEAN):
        found, own = answers_in(layout, optimizer, states)
        assert found == wanted
        assert torch.equal(own, weights)


@pytest.mark.parametrize(
    ("preset", "card", "layout"),
    [
        ("small", 12e9, "ROOMY"),
        ("large", 32e9, "MIDDLE"),
        ("large", 24e9, "LEAN"),
        ('large+lora{"rank":8}', 1, "ROOMY"),
    ],
)
def test_a_miner_moves_only_what_its_card_has_no_room_for(preset, card, layout):
    assert miner_layout(Model(preset).shape, card) is MinerLayout[layout]


@pytest.mark.slow
@kinds("cuda")
def test_a_miner_with_the_lean_layout_passes_exact_checks(gpus):
    miner = gpus.miner("M0", layout="LEAN")
    gpus.validator([miner], *STREAMING, rounds=4, drawing=True).ended(0)
    openings = [each for row in gpus.rows() for each in row["evidence"].get("openings", ())]
    assert {each["outcome"] for each in openings} == {"uploaded"}
    assert all("state" in each and each["cosine"] > 0.995 for each in openings), openings
