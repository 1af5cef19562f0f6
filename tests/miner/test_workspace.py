"""Which blobs and buffers of the latest order are used again, and where an answer is sent from."""

import msgspec
import torch

from fedgpt2.miner.answer_encoding import ComputeResult, HonestEncoder
from fedgpt2.miner.order_checks import Plan
from fedgpt2.miner.workspace import Workspace
from fedgpt2.model.flat_state import FlatState
from fedgpt2.training import codec
from fedgpt2.training.weights.versions import WeightVersions

from .test_order_checks import ORDER, SCHEMA

PLAN = Plan(ORDER, "e" * 64, SCHEMA)


def test_an_fp32_gradient_is_sent_from_where_it_was_computed():
    gradient = Workspace(SCHEMA, 1000).gradient
    contribution, blob = HonestEncoder().encode(ORDER, "e" * 64, ComputeResult(1.5, 48, 0.2), gradient)
    gradient.flat[0] = 1.0
    assert bytes(blob.data[:4]) == torch.tensor([1.0]).numpy().tobytes()
    assert contribution.blob == blob.ref
    assert (contribution.sender, contribution.receiver) == (ORDER.receiver, ORDER.sender)


def test_what_the_next_order_names_again_is_kept():
    workspace = Workspace(SCHEMA, 1000)
    manifest, state = workspace.expect(PLAN)
    assert (manifest.ref, state.ref) == (PLAN.manifest, ORDER.state[0])
    assert workspace.expect(PLAN) == (manifest, state)


def test_weights_are_received_over_several_orders_and_again_if_updates_changed_them():
    """A run that goes back to an older round names the same complete weights, but other updates."""
    workspace, weights = Workspace(SCHEMA, 1 << 20), FlatState(SCHEMA)
    weights.flat.fill_(1.0)
    versions = WeightVersions(weights, codec.get("fp32", "state"), codec.get("int8", "update"))
    _, first = workspace.expect(naming(versions))
    for value in (2.0, 3.0):
        weights.flat.fill_(value)
        versions.advance()
    order = naming(versions)
    _, state, *updates = workspace.expect(order)
    assert state is first
    for blob, incoming in zip(versions.blobs(), (state, *updates), strict=True):
        incoming.feed(blob.body.header)
        incoming.feed(blob.body.data)
    assert torch.equal(workspace.weights(versions.digest()).flat, versions.broadcast().flat)
    assert workspace.expect(order)[1:] == ()
    workspace.replica.held = None
    assert workspace.expect(order)[1] is not first


def naming(versions):
    """An order at the latest of the versions."""
    refs = tuple(blob.ref for blob in versions.blobs())
    return Plan(msgspec.structs.replace(ORDER, parent=versions.digest(), state=refs), "e" * 64, SCHEMA)


def test_another_state_stops_the_upload_of_the_older_one():
    workspace = Workspace(SCHEMA, 1000)
    manifest, state = workspace.expect(PLAN)
    uploads = manifest.claim(), state.claim()
    other = msgspec.structs.replace(ORDER, state=(msgspec.structs.replace(ORDER.state[0], digest="7" * 64),))
    assert workspace.expect(Plan(other, "f" * 64, SCHEMA))[0] is manifest
    assert not manifest.is_latest(uploads[0])  # else bytes on their way would arrive twice
    assert not state.is_latest(uploads[1])
