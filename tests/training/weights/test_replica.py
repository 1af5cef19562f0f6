"""A miner's replica: what is a view of what, what is refused, and when the version held changes."""

import pytest
import torch

from fedgpt2.errors import ProtocolError, Reason, Refused
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.gpt2 import initialise
from fedgpt2.protocol.digests import model_digest
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.training import codec
from fedgpt2.training.weights.replica import Replica, StagedState
from fedgpt2.types import ModelShape

SHAPE = ModelShape(n_layer=1, n_head=1, n_embd=8, block_size=16, vocab_size=64)
SCHEMA = SHAPE.schema()
FP32, BF16 = codec.get("fp32", "state"), codec.get("bf16", "state")
both = pytest.mark.parametrize("which", [FP32, BF16], ids=["fp32", "bf16"])


def version(seed, which=FP32):
    """A version: its encoded body, the values it decodes to, and their digest."""
    values = initialise(SHAPE, seed)
    body = which.encode(SCHEMA, values.flat.clone())
    codec.round_trip(which, SCHEMA, values.flat)
    return body, values, model_digest(SCHEMA, values.memory())


def opened(replica, body, which=FP32):
    """A body that is being received, and the place where its data goes."""
    staged = StagedState(replica, which, len(body.header) + body.data.nbytes)
    return staged, staged.open(body.header[PREFIX:])


def received(replica, body, which=FP32):
    """A body that was received."""
    staged, place = opened(replica, body, which)
    place[:] = body.data
    return staged


def swap(replica, digest, *staged):
    """The weights after the received ones took their place."""
    return replica.swap(digest, staged, FlatState(SCHEMA))


@both
def test_the_next_version_takes_the_place_of_the_one_held(which):
    replica = Replica(SCHEMA)
    for seed in (1, 2):
        body, values, digest = version(seed, which)
        assert torch.equal(swap(replica, digest, received(replica, body, which)).flat, values.flat)
        assert replica.held == digest
    assert swap(replica, digest).flat.data_ptr() == swap(replica, digest).flat.data_ptr()


def test_fp32_weights_are_the_received_bytes_themselves():
    replica, (body, _, digest) = Replica(SCHEMA), version(1)
    staged, place = opened(replica, body)
    place[:] = body.data
    weights = swap(replica, digest, staged)
    place[:4] = b"\0\0\0\0"
    assert weights.flat[0] == 0


def test_a_body_that_is_decoded_leaves_the_version_held_until_the_swap():
    replica = Replica(SCHEMA)
    first, values, digest = version(1)
    weights = swap(replica, digest, received(replica, first))
    following, _, after = version(2, BF16)
    staged = received(replica, following, BF16)
    assert torch.equal(weights.flat, values.flat)
    assert replica.held == digest
    swap(replica, after, staged)
    assert not torch.equal(weights.flat, values.flat)


def test_a_version_that_is_partly_overwritten_is_refused():
    replica = Replica(SCHEMA)
    body, _, digest = version(1)
    swap(replica, digest, received(replica, body))
    opened(replica, version(2)[0])[1][:4] = b"\1\2\3\4"  # and then the connection is lost
    assert replica.held is None
    with pytest.raises(Refused, match="the state is model"):
        swap(replica, digest)


@both
def test_another_version_than_the_orders_parent_is_refused(which):
    replica, (body, _, _) = Replica(SCHEMA), version(1, which)
    staged = received(replica, body, which)
    with pytest.raises(Refused) as refusal:
        swap(replica, "0" * 64, staged)
    assert refusal.value.reason is Reason.WRONG_STATE


def test_tensors_in_another_order_are_decoded():
    replica, (_, values, digest) = Replica(SCHEMA), version(1)
    parts, start = [], 0
    for name in reversed(sorted(SCHEMA)):
        end = start + values.views[name].numel() * 4
        parts.append(f'"{name}":{{"dtype":"F32","shape":{list(SCHEMA[name])},"data_offsets":[{start},{end}]}}')
        start = end
    header = ("{" + ",".join(parts) + "}").encode()
    staged = StagedState(replica, FP32, PREFIX + len(header) + start)
    staged.open(header)[:] = b"".join(values.views[name].numpy().tobytes() for name in reversed(sorted(SCHEMA)))
    assert torch.equal(swap(replica, digest, staged).flat, values.flat)


def test_a_header_of_another_model_opens_nothing():
    replica = Replica(SCHEMA)
    staged = StagedState(replica, FP32, FP32.longest_body(SCHEMA))
    with pytest.raises(ProtocolError) as refusal:
        staged.open(b"{}")
    assert refusal.value.reason is Reason.WRONG_NAMES
    with pytest.raises(Refused) as refusal:
        swap(replica, "0" * 64, staged)
    assert refusal.value.reason is Reason.WRONG_STATE


def test_no_memory_is_a_refusal(monkeypatch):
    replica, (body, _, _) = Replica(SCHEMA), version(1, BF16)

    def no_memory(*_arguments, **_settings):
        raise MemoryError

    monkeypatch.setattr(torch, "empty", no_memory)
    monkeypatch.setattr(torch, "zeros", no_memory)
    update = StagedState(replica, BF16, len(body.header) + body.data.nbytes, update=True)
    header = body.header[PREFIX:]
    for allocate in (lambda: Replica(SCHEMA), lambda: opened(replica, body, BF16), lambda: update.open(header)):
        with pytest.raises(Refused) as refusal:
            allocate()
        assert refusal.value.reason is Reason.UNSUPPORTED_MODEL
