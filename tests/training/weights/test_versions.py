"""Versions of the weights: what miners hold of each, and how often one is encoded."""

from itertools import groupby

import pytest
import torch

from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.gpt2 import initialise
from fedgpt2.protocol.digests import blob_digest, model_digest
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.training import codec
from fedgpt2.training.weights.replica import Replica, StagedState
from fedgpt2.training.weights.versions import WeightVersions
from fedgpt2.types import ModelShape

SHAPE = ModelShape(n_layer=1, n_head=1, n_embd=8, block_size=16, vocab_size=64)
SCHEMA = SHAPE.schema()


@pytest.fixture(params=["fp32", "bf16"])
def versions(request):
    return WeightVersions(initialise(SHAPE, 1), codec.get(request.param, "state"))


def received(versions):
    """What a new miner holds after receiving the weights, and the updates after them."""
    replica, blobs = Replica(SCHEMA), versions.blobs()
    whole = [blob.ref.base for blob in blobs].index(None)
    return replica.swap(versions.digest(), [staged(replica, blob) for blob in blobs[whole:]], FlatState(SCHEMA))


def staged(replica, blob):
    """A blob of the weights, received by a replica."""
    update = blob.ref.base is not None
    which = codec.get(blob.ref.codec, "update" if update else "state")
    arrived = StagedState(replica, which, blob.ref.length, update=update)
    arrived.open(blob.body.header[PREFIX:])[:] = blob.body.data
    return arrived


def test_miners_hold_the_broadcast_weights_bit_for_bit(versions):
    for _ in range(2):
        theirs, own = received(versions), versions.weights.flat
        assert torch.equal(theirs.flat, versions.broadcast().flat)
        assert torch.equal(theirs.flat, own.bfloat16().float() if versions.blobs()[0].ref.codec == "bf16" else own)
        assert versions.digest() == model_digest(SCHEMA, theirs.memory())
        versions.weights.flat.add_(0.125)
        versions.advance()


def test_a_blob_is_named_by_its_bytes(versions):
    (blob,) = versions.blobs()
    assert blob.ref.digest == blob_digest(blob.body.header, blob.body.data)
    assert blob.ref.length == len(blob.body.header) + blob.body.data.nbytes


def test_a_version_is_encoded_once_and_a_new_one_has_another_digest(versions):
    first, digest = versions.blobs()[0], versions.digest()
    assert versions.blobs()[0] is first
    versions.weights.flat.add_(0.125)
    versions.advance()
    assert versions.digest() != digest
    assert versions.blobs()[0].ref != first.ref


def test_the_optimizers_weights_keep_every_bit(versions):
    before = versions.weights.flat.clone()
    versions.digest()
    assert torch.equal(versions.weights.flat, before)


def test_fp32_on_a_cpu_takes_no_memory():
    weights = FlatState(SCHEMA)
    versions = WeightVersions(weights, codec.get("fp32", "state"))
    assert versions.broadcast() is versions.on_device() is weights
    (blob,) = versions.blobs()
    weights.flat[0] = 1.0
    assert bytes(blob.body.data[:4]) == torch.tensor([1.0]).numpy().tobytes()


@pytest.fixture(params=["int8", "int4"])
def updated(request):
    """Versions that are sent as updates."""
    return WeightVersions(initialise(SHAPE, 1), codec.get("fp32", "state"), codec.get(request.param, "update"))


def step(versions, seed):
    """Move the optimizer's weights at random."""
    versions.weights.flat.add_(
        torch.randn(versions.weights.flat.shape, generator=torch.Generator().manual_seed(seed)) / 100
    )
    versions.advance()


def test_updates_lead_from_any_earlier_weights_to_the_same_ones(updated):
    replica, spare = Replica(SCHEMA), FlatState(SCHEMA)
    (whole,) = updated.blobs()
    replica.swap(updated.digest(), [staged(replica, whole)], spare)
    for steps in (1, 3):
        for seed in range(steps):
            step(updated, seed)
        missed = [blob for blob in updated.blobs() if blob.ref.base][-steps:]
        assert missed[0].ref.base == replica.held
        theirs = replica.swap(updated.digest(), [staged(replica, blob) for blob in missed], spare)
        assert torch.equal(theirs.flat, updated.broadcast().flat)
        assert torch.equal(theirs.flat, received(updated).flat)


@pytest.mark.slow
def test_what_an_update_loses_comes_with_the_next(updated):
    for seed in range(50):
        step(updated, seed)
    for _ in range(20):  # the weights stay as they are
        updated.advance()
    torch.testing.assert_close(updated.broadcast().flat, updated.weights.flat, rtol=1e-4, atol=1e-6)


def test_updates_are_kept_while_they_are_shorter_than_the_weights(updated):
    for seed in range(20):
        step(updated, seed)
    (whole,) = (blob.ref.length for blob in updated.blobs() if blob.ref.base is None)
    updates = [blob.ref.length for blob in updated.blobs() if blob.ref.base]
    assert sum(updates) < whole
    assert sum(updates) + updates[0] > whole * 0.7


def test_the_weights_for_new_miners_stay_the_same_while_there_are_updates_since(updated):
    offered = []
    for seed in range(20):
        blobs = updated.blobs()
        (whole,) = (blob for blob in blobs if blob.ref.base is None)
        offered.append(whole.ref.digest)
        assert torch.equal(received(updated).flat, updated.broadcast().flat)
        step(updated, seed)
    most = len(updated.blobs()) - 1  # updates that are kept
    turns = [len(list(same)) for _, same in groupby(offered)]
    assert most > 1
    assert set(turns[:-1]) == {most + 1}


def test_what_would_be_sent_is_what_is_sent(updated):
    step(updated, 1)
    after = updated.weights.clone()
    after.flat.add_(0.01)
    updated.weights.copy_(after)
    updated.send(after)
    updated.advance()
    assert torch.equal(updated.broadcast().flat, after.flat)


def test_versions_go_on_from_saved_weights(updated):
    step(updated, 1)
    again = WeightVersions(updated.weights.clone(), codec.get("fp32", "state"), codec.get("int4", "update"))
    again.restore({name: view.clone() for name, view in updated.unsaved().views.items()})
    assert again.digest() == updated.digest()
    assert len(again.blobs()) == 1


def test_updates_in_another_codec_are_not_offered_after_a_restart(updated):
    step(updated, 1)
    broadcast, saved = updated.unsaved().views, updated.blobs()
    for name in ("int4", "int8"):
        again = WeightVersions(updated.weights.clone(), codec.get("fp32", "state"), codec.get(name, "update"))
        again.restore(broadcast, saved)
        assert (again.blobs() == saved) == (saved[0].ref.codec == name)
