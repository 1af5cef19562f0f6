"""Updates as the signs of some blocks: the bytes that other languages must read, damaged ones, and what gets sent."""

import json
import struct
from pathlib import Path

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgpt2.errors import ProtocolError
from fedgpt2.protocol.tensors import PREFIX, write_header
from fedgpt2.training import codec

GOLDEN = json.loads((Path(__file__).parents[2] / "golden" / "codecs.json").read_text())["signs"]
SCHEMA, D = {"a": (100, 50), "b": (3,)}, 5003  # 40 blocks; signs256 sends three
SIGNS = codec.get("signs256", "update")


def drawn(seed):
    return torch.randn(D, generator=torch.Generator().manual_seed(seed))


def opened(data, which=SIGNS):
    return which.open(write_header(which.tensors(SCHEMA), "U8")[PREFIX:], SCHEMA, len(data)), memoryview(
        bytearray(data)
    )


def decoded(data, which=SIGNS):
    out = torch.full((D,), 9.0)
    which.decode_into(*opened(data, which), out)
    return out


def reference(data):
    """Decode by the text of docs/protocol.md, value by value."""
    count, found = len(data) // 22, torch.zeros(D + 128)
    for i, block in enumerate(struct.unpack_from(f"<{count}I", data)):
        (scale,) = struct.unpack("<f", b"\0\0" + data[4 * count + 2 * i :][:2])
        bits = int.from_bytes(data[6 * count + 16 * i :][:16], "little")
        found[128 * block :][:128] = torch.tensor([-scale if bits >> j & 1 else scale for j in range(128)])
    return found[:D]


def blocks_sent(which, values):
    return struct.unpack_from("<3I", which.encode(SCHEMA, values).data)


def test_golden_bytes():
    values = torch.zeros(D)
    for (first, last), value in ((each["range"], each["value"]) for each in GOLDEN["values"]):
        values[first:last] = value
    assert decoded(bytes.fromhex(GOLDEN["data"])).equal(values)


@settings(max_examples=25, derandomize=True, deadline=None)
@given(st.integers(0, 2**32), st.sampled_from([32, 64, 256]), st.floats(0, 3), st.integers(-20, 20))
def test_any_values_fit_and_decode_as_the_protocol_says(seed, ratio, tails, exponent):
    which, values = codec.get(f"signs{ratio}", "update"), drawn(seed) * (tails * drawn(seed + 1)).exp() * 2.0**exponent
    data = bytes(which.encode(SCHEMA, values).data)
    assert len(data) <= max(22, 4 * D // ratio)
    back = decoded(data, which)
    assert back.equal(reference(data))
    assert (back * values >= 0).all()
    assert (back - values).norm() < values.norm()


@pytest.mark.parametrize("blocks", [(1, 1, 2), (2, 1, 3), (0, 1, 40), (0, 1, 2**31), (2**32 - 1, 0, 1)])
def test_blocks_out_of_order_or_range_are_refused(blocks):
    with pytest.raises(ProtocolError):
        decoded(struct.pack("<3I", *blocks) + bytes(3 * 18))


def test_blocks_count_by_their_length_times_that_of_the_momentum():
    values, momentum = torch.ones(D), torch.zeros(D)
    values[128:512], values[-11:] = 3.0, 20.0
    momentum[:128], momentum[256:384] = 1.0, 0.1
    assert blocks_sent(SIGNS, values)[-1] == 39
    assert blocks_sent(SIGNS.weighted(momentum), values) == (0, 2, 39)
    assert blocks_sent(SIGNS.weighted(torch.zeros(D)), values) == blocks_sent(SIGNS, values)


def test_blocks_without_momentum_arrive_in_the_end():
    which = SIGNS.weighted(torch.cat([torch.ones(D - 1000), torch.zeros(1000)]))
    values, residual = torch.zeros(D), drawn(0)
    for _ in range(200):
        which.encode(SCHEMA, values, residual)
    assert residual[-1000:].norm() < 0.5 * drawn(0)[-1000:].norm()


def test_a_value_that_is_not_finite_arrives():
    values = drawn(0)
    values[700] = torch.nan
    assert decoded(SIGNS.encode(SCHEMA, values).data)[700].isnan()


@pytest.mark.parametrize("seed", range(3))
def test_the_nearest_values_give_the_same_body(seed):
    values = drawn(seed)
    data = SIGNS.encode(SCHEMA, values).data
    sent, same, longer, opposed = decoded(data) != 0, values.clone(), values * 1.05, -values
    for each in (same, longer, opposed):
        SIGNS.nearest(*opened(data), each)
    torch.testing.assert_close(same, values)
    assert longer[~sent].equal(values[~sent] * 1.05)
    assert 0.03 < (longer - values * 1.05).norm() / values[sent].norm() < 0.05
    torch.testing.assert_close(decoded(SIGNS.encode(SCHEMA, opposed * sent).data), decoded(data), rtol=0.01, atol=0)
