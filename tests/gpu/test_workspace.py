"""A miner's weights and gradient on a device: which bytes cross, and when the digest is checked."""

import threading

import msgspec
import pytest
import torch

from fedgpt2.errors import Reason, Refused
from fedgpt2.miner.answer_encoding import ComputeResult, HonestEncoder
from fedgpt2.miner.order_checks import Plan
from fedgpt2.miner.workspace import Workspace
from fedgpt2.model.gpt2 import initialise
from fedgpt2.training import codec
from fedgpt2.training.weights.versions import WeightVersions
from tests.gpu import second_device
from tests.gpu.isolated import isolated
from tests.miner.test_order_checks import ORDER, SCHEMA
from tests.support.waiting import TIMEOUT


def on_gpu():
    second_device.install()
    return Workspace(SCHEMA, 1 << 20, torch.device("cuda:1"))


def send(workspace, versions):
    """Receive what the workspace lacks of the latest weights."""
    blobs = {blob.ref: blob for blob in versions.blobs()}
    order = msgspec.structs.replace(ORDER, parent=versions.digest(), state=tuple(blobs))
    for incoming in workspace.expect(Plan(order, "e" * 64, SCHEMA))[1:]:
        incoming.feed(blobs[incoming.ref].body.header)
        incoming.feed(blobs[incoming.ref].body.data)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["fp32", "bf16", "int8"])
@isolated
def test_only_encoded_bytes_cross_and_through_pinned_memory(name):
    workspace, encoder, which = on_gpu(), HonestEncoder(), codec.get(name, "state")
    order = msgspec.structs.replace(ORDER, answer_codecs=(name,))
    for seed in (1, 2):
        versions = WeightVersions(initialise(ORDER.model, seed), which)
        with second_device.label(f"round {seed}"):
            send(workspace, versions)
            with workspace.checked_beside(versions.digest(), threading.Event()) as weights:
                workspace.gradient.copy_(weights)
            _, blob = encoder.encode(order, "e" * 64, ComputeResult(1.0, 1, 1.0), workspace.gradient)
        assert workspace.replica.held == versions.digest()
        assert weights.flat.cpu().equal(versions.broadcast().flat)
        assert blob.data == which.encode(SCHEMA, versions.broadcast().flat).data
    counts = second_device.counts["round 2"]
    assert counts["h2d_bytes"] == counts["d2h_bytes"] == blob.data.nbytes
    assert counts["pageable_bytes"] == counts["pinned_bytes"] == 0


@isolated
def test_ordinary_memory_serves_when_the_driver_pins_no_more():
    versions = WeightVersions(initialise(ORDER.model, 0), codec.get("bf16", "state"))
    second_device.state.pinnable = 1.1 * versions.weights.flat.nbytes  # as `small` under WSL2
    workspace, order = on_gpu(), msgspec.structs.replace(ORDER, answer_codecs=("fp32",))
    send(workspace, versions)
    workspace.gradient.copy_(workspace.weights(versions.digest()))
    _, blob = HonestEncoder().encode(order, "e" * 64, ComputeResult(1.0, 1, 1.0), workspace.gradient)
    assert blob.data == versions.broadcast().memory()
    assert second_device.counts["other"]["pinned_bytes"] == versions.weights.flat.nbytes


@isolated
def test_updates_are_added_on_the_device():
    workspace, weights = on_gpu(), initialise(ORDER.model, 0)
    versions = WeightVersions(weights, codec.get("fp32", "state"), codec.get("int4", "update"))
    for seed in (1, 2, 3):
        weights.flat.add_(initialise(ORDER.model, seed).flat, alpha=0.01)
        versions.advance()
        send(workspace, versions)
        with second_device.label(f"round {seed}"):
            found = workspace.weights(versions.digest())
        assert found.flat.cpu().equal(versions.broadcast().flat)
    assert second_device.counts["round 3"]["h2d_bytes"] < weights.flat.nbytes / 7


@pytest.mark.slow
@pytest.mark.parametrize("name", ["fp32", "bf16"])
@isolated
def test_a_wrong_digest_stops_the_computation_and_refuses_the_order(name):
    workspace, stop = on_gpu(), threading.Event()
    send(workspace, WeightVersions(initialise(ORDER.model, 0), codec.get(name, "state")))

    def compute():
        assert stop.wait(TIMEOUT)
        raise Refused(Reason.CANCELLED)

    with pytest.raises(Refused) as refusal, workspace.checked_beside("0" * 64, stop):
        compute()
    assert (refusal.value.reason, workspace.replica.held, stop.is_set()) == (Reason.WRONG_STATE, None, True)
