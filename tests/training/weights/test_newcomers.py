"""Complete weights for newcomers in half the bytes, while the run goes on."""

import msgspec
import pytest
import torch

from fedgpt2.miner.order_checks import Plan
from fedgpt2.miner.workspace import Workspace
from fedgpt2.model.flat_state import FlatState
from fedgpt2.training import codec
from fedgpt2.training.weights import versions as module
from fedgpt2.training.weights.rounding import round_weights
from fedgpt2.training.weights.versions import WeightVersions
from tests.miner.test_order_checks import ORDER

SCHEMA = {"w": (128, 256)}
FP32, SMALL = 4 * 128 * 256, 498e6  # bytes of this model, and of the preset
FRAGMENT = "fragment0of6x4"


def begun(name):
    weights = FlatState(SCHEMA)
    weights.flat.normal_(generator=torch.Generator().manual_seed(0))
    return WeightVersions(weights, codec.get("fp32", "state"), codec.get(name, "update"), compact=True)


def step(versions, seed):
    versions.blobs()
    versions.weights.flat.add_(torch.randn(FP32 // 4, generator=torch.Generator().manual_seed(seed)) / 100)
    versions.advance()


def order_at(versions):
    refs = [blob.ref for blob in versions.blobs()]
    return msgspec.structs.replace(ORDER, parent=versions.digest(), state=tuple(refs))


def receive(workspace, versions):
    """Bring a miner to the current weights, whose digest it checks; returns the codecs that it was sent."""
    blobs = {blob.ref: blob for blob in versions.blobs()}
    _, *lacking = workspace.expect(Plan(order_at(versions), "e" * 64, SCHEMA))
    for incoming in lacking:
        for part in blobs[incoming.ref].parts:
            incoming.feed(part)
    assert torch.equal(workspace.weights(versions.digest()).flat, versions.broadcast().flat)
    return [incoming.ref.codec for incoming in lacking]


@pytest.fixture
def few_updates(monkeypatch):
    monkeypatch.setattr(module, "MAX_UPDATES", 3)


def test_the_vector_of_the_protocol():
    weights = FlatState({"w": (1,)}, torch.tensor([1.00390625]) + 0.001)
    round_weights(weights)
    assert weights.flat.item() == 1.0078125


@pytest.mark.usefixtures("few_updates")
def test_steady_miners_stragglers_and_newcomers_have_the_same_bits():
    versions, steady, straggler, first = begun(FRAGMENT), Workspace(SCHEMA, 1000), Workspace(SCHEMA, 1000), []
    receive(steady, versions)
    receive(straggler, versions)
    for number in range(1, 10):
        step(versions, number)
        assert receive(steady, versions) == [FRAGMENT]
        assert number % 3 or receive(straggler, versions) == [FRAGMENT] * 3
        first.append(receive(Workspace(SCHEMA, 1000), versions)[0])
    assert first == ["fp32"] * 3 + ["bf16"] * 6


@pytest.mark.usefixtures("few_updates")
def test_dense_updates_round_nothing():
    versions = begun("int4")
    for number in range(5):
        step(versions, number)
    assert receive(Workspace(SCHEMA, 1000), versions)[0] == "fp32"


@pytest.mark.slow
def test_a_newcomer_on_100_mbits_joins_rounds_of_3_seconds_whenever_it_comes():
    versions, orders = begun("fragment0of6x2"), []
    round_weights(versions.weights)
    versions.restore(None)
    for number in range(110):
        orders.append(order_at(versions))
        step(versions, number)
    each_round = (3.0 - 0.7) * 100e6 / 8 * FP32 / SMALL  # bytes; the validator's pause and the round trips are lost
    for first in range(66):
        have, rounds = {}, 0
        for order in orders[first:]:
            left, rounds = each_round, rounds + 1
            for ref in order.needed_state(None):
                part = min(left, ref.length - have.get(ref, 0))
                have[ref], left = have.get(ref, 0) + part, left - part
            if left > 0:
                break
        assert rounds <= 40
