"""A state stands for the same weights at the miner and at the validator, and these stay within its reach."""

import json
import math
import struct

import numpy as np
import pytest
import torch
from blake3 import blake3
from hypothesis import given
from hypothesis import strategies as st

from fedgpt2.errors import ProtocolError
from fedgpt2.model.flat_state import FlatState
from fedgpt2.protocol.step_log import STATE
from fedgpt2.protocol.tensors import PREFIX, write_header
from fedgpt2.training import codec
from fedgpt2.training.codec.distance import _on_host, add_distance, round_distance, state_bytes
from fedgpt2.training.codec.interface import Scratch

SCHEMA = {"a": (10, 10), "b": (3,)}
FAR = 1e3  # a reach that cuts nothing
SCHEMAS = st.dictionaries(
    st.sampled_from("abc"), st.lists(st.integers(1, 40), min_size=1, max_size=2).map(tuple), min_size=1
)


class Elsewhere(torch.Tensor):
    """Says that it is not on the CPU. The emulated GPU needs a process of its own, whose lines are not traced."""

    device = torch.device("meta")


def drawn(schema, seed, scale=1.0):
    state = FlatState(schema)
    state.flat.normal_(0, scale, generator=torch.Generator().manual_seed(seed))
    return state


def moved(base, seed, scale):
    return FlatState(base.schema, base.flat + drawn(base.schema, seed + 1, scale).flat)


def at_miner(weights, base, reach, scratch=None):
    out = drawn(base.schema, 99)
    return round_distance(weights, base, reach, out, scratch), out


def at_validator(state, base, reach):
    out = drawn(base.schema, 98)
    add_distance(memoryview(bytearray(state)), base, reach, out)
    return out


def rms(values):
    return float(values.double().square().mean().sqrt())


@given(schema=SCHEMAS, seed=st.integers(0, 1000), reach=st.sampled_from([0.0, 0.01, 0.1, 3e38]))
def test_both_sides_get_the_same_bits(schema, seed, reach):
    base = drawn(schema, seed)
    state, rounded = at_miner(moved(base, seed, 0.1), base, reach)
    assert len(state) == state_bytes(schema)
    assert rounded.flat.isfinite().all()
    assert at_validator(state, base, reach).memory() == rounded.memory()


@given(schema=SCHEMAS, seed=st.integers(0, 1000))
def test_a_state_is_the_distance_in_the_codec_of_all_fragments(schema, seed):
    base = drawn(schema, seed)
    weights = moved(base, seed, 0.1)
    state, rounded = at_miner(weights, base, FAR)
    distance = weights.flat - base.flat
    fragments = codec.get(STATE.name, "gradient")
    body = fragments.encode(schema, distance)
    assert state == body.header + body.data
    codec.round_trip(fragments, schema, distance)
    assert torch.equal(rounded.flat, base.flat + distance)


def test_only_a_tensor_beyond_the_reach_is_cut_and_it_keeps_its_direction():
    schema = {"far": (8, 64), "near": (8, 64)}
    base = FlatState(schema)
    weights = drawn(schema, 0)
    weights.views["near"].mul_(0.01)
    state, cut = at_miner(weights, base, 0.1)
    whole = at_validator(state, base, FAR)
    assert torch.equal(cut.views["near"], whole.views["near"])
    torch.testing.assert_close(cut.views["far"], whole.views["far"] * 0.1 / rms(whole.views["far"]))


@given(data=st.binary(min_size=68, max_size=68))
def test_no_bytes_lead_to_finite_weights_beyond_the_reach(data):
    header = at_miner(FlatState(SCHEMA), FlatState(SCHEMA), FAR)[0][: -len(data)]
    for view in at_validator(header + data, FlatState(SCHEMA), 0.01).views.values():
        assert not view.isfinite().all() or rms(view) <= 0.010001


@pytest.mark.parametrize(("scale", "reach"), [(0.0, FAR), (0.0, 0.0), (0.1, 0.0)])
def test_without_a_distance_or_a_reach_the_weights_are_the_broadcast_ones(scale, reach):
    base = drawn(SCHEMA, 0)
    assert torch.equal(at_miner(moved(base, 0, scale), base, reach)[1].flat, base.flat)


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_weights_that_are_not_finite_stay_so_on_both_sides(value):
    base = drawn(SCHEMA, 0)
    weights = moved(base, 0, 0.1)
    weights.flat[3] = value
    state, rounded = at_miner(weights, base, 0.01)
    assert not rounded.flat[3].isfinite()
    torch.testing.assert_close(at_validator(state, base, 0.01).flat, rounded.flat, rtol=0, atol=0, equal_nan=True)


def test_on_a_cpu_a_later_state_leaves_an_earlier_one_as_it_is():
    base = drawn(SCHEMA, 0)
    scratch = Scratch()
    first, _ = at_miner(moved(base, 0, 0.1), base, FAR, scratch)
    at_miner(moved(base, 1, 0.1), base, FAR, scratch)
    assert first == at_miner(moved(base, 0, 0.1), base, FAR)[0]


def test_a_state_from_a_device_is_a_view_of_the_scratch_with_the_same_bytes():
    data = torch.arange(68, dtype=torch.uint8)
    scratch = Scratch()
    state = _on_host(b"header", data.as_subclass(Elsewhere), scratch)
    assert state == _on_host(b"header", data, scratch)
    scratch.take(1).zero_()
    assert state[0] == 0


@pytest.mark.parametrize(
    ("state", "reason"),
    [
        (b"", "wrong_length"),
        (bytes(7), "wrong_length"),
        (struct.pack("<Q", 1000) + bytes(100), "too_large"),
        (struct.pack("<Q", 2) + b"[]", "bad_message"),
        (write_header({"codes": (68,)}, "U8") + bytes(68), "wrong_names"),
        (write_header({"codes": (32,), "scales": (2,)}, "U8") + bytes(34), "wrong_shape"),
        (write_header({"codes": (64,), "scales": (4,)}, "U8") + bytes(67), "wrong_length"),
    ],
    ids=["empty", "short", "long header", "no object", "other tensors", "other model", "cut off"],
)
def test_bytes_that_are_no_state_are_refused(state, reason):
    with pytest.raises(ProtocolError) as refusal:
        at_validator(state, FlatState(SCHEMA), FAR)
    assert refusal.value.reason == reason


def test_the_golden_state(golden):
    """The expected weights are computed from the words of spec/checks.md."""
    places = torch.arange(103.0)
    base = FlatState(SCHEMA, places / 8)
    distance = (places * 7 % 23 - 11) / torch.where(places < 100, 64, 256)
    reach = 0.0625
    state, rounded = at_miner(FlatState(SCHEMA, base.flat + distance), base, reach)

    start = PREFIX + struct.unpack("<Q", state[:PREFIX])[0]
    assert start % 64 == 0
    assert json.loads(state[PREFIX:start])["scales"] == {"data_offsets": [64, 68], "dtype": "U8", "shape": [4]}
    codes = np.frombuffer(state, np.uint8, 64, start).reshape(2, 32)
    scales = (np.frombuffer(state, "<u2", 2, start + 64).astype(np.uint32) << 16).view(np.float32)
    values = (scales[:, None] * (np.hstack([codes & 15, codes >> 4]) - 7.5)).ravel()[:103]
    for tensor in (values[:100], values[100:]):
        tensor *= min(1.0, reach / np.sqrt(np.mean(tensor**2)))
    expected = base.flat.numpy() + values
    np.testing.assert_allclose(rounded.flat, expected, rtol=1e-6)

    vector = {
        "base": base.flat.tolist(),
        "distance": distance.tolist(),
        "header": state[:start].decode("latin-1"),
        "data": state[start:].hex(),
        "digest": blake3(state).hexdigest(),
        "reach": reach,
        "weights": expected.round(6).tolist(),
    }
    golden("state.json", vector)
