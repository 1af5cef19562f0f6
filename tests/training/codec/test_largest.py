"""The largest values only: the bytes that other languages must read and write, and damaged ones."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from safetensors.numpy import load

from fedgpt2.errors import ProtocolError
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.training import codec

GOLDEN = json.loads((Path(__file__).parents[2] / "golden" / "codecs.json").read_text())
SCHEMA = {"a": (100, 50), "b": (3,)}
D = 5003  # two chunks, the second with 907 values
names = pytest.mark.parametrize("name", ["top512", "top128", "top64", "top32"])


def bits(data: np.ndarray) -> list[int]:
    """Bits of some bytes, the lowest of the first byte first."""
    return [byte >> i & 1 for byte in data.tolist() for i in range(8)]


def reference(name: str, body: bytes) -> list[float]:
    """Decode by the text of docs/protocol.md, value by value."""
    k, tensors, found = int(name.removeprefix("top")), load(body), []
    chunks = len(tensors["scales"]) // 4
    low_bits = 12 - k.bit_length() + 1
    scales = (tensors["scales"].view("<u2").astype("<u4") << 16).view("<f4").reshape(chunks, 2)
    rows = {name: np.split(tensor, chunks) for name, tensor in tensors.items()}
    for chunk in range(chunks):
        values, i = [0.0] * 4096, 0
        low, codes = bits(rows["low"][chunk]), bits(rows["codes"][chunk])
        for place, one in enumerate(bits(rows["high"][chunk])):
            if one:
                lower = sum(bit << j for j, bit in enumerate(low[i * low_bits : (i + 1) * low_bits]))
                size = float(scales[chunk, codes[2 * i + 1]])
                values[(place - i << low_bits) + lower] = -size if codes[2 * i] else size
                i += 1
        found += values
    return found[:D]


def decoded(which: codec.Codec, header: bytes, data: bytes) -> torch.Tensor:
    back = torch.full((D,), 7.0)
    which.decode_into(which.open(header[PREFIX:], SCHEMA, len(data)), memoryview(bytearray(data)), back)
    return back


def listed(which: codec.Codec, header: bytes, data: bytes, schema=SCHEMA) -> tuple[torch.Tensor, torch.Tensor]:
    layout = which.open(header[PREFIX:], schema, len(data))
    return codec.sparse(which.name).entries(schema, layout, memoryview(bytearray(data)), torch.device("cpu"))


@names
@settings(max_examples=10)
@given(seed=st.integers(0, 1000), size=st.sampled_from([1, 20, 4096, 4097, D, 130 * 4096 + 9]))
def test_the_entries_are_the_decoded_values_in_ascending_order(name: str, seed: int, size: int) -> None:
    which, values = codec.get(name, "gradient"), torch.randn(size, generator=torch.Generator().manual_seed(seed))
    body = which.encode({"a": (size,)}, values)
    positions, sent = listed(which, body.header, bytes(body.data), {"a": (size,)})
    codec.round_trip(which, {"a": (size,)}, values)
    assert (positions.diff() > 0).all()
    assert torch.zeros(size).index_copy_(0, positions, sent).equal(values)


def test_only_codecs_that_leave_out_values_list_entries() -> None:
    assert [codec.sparse(name) is not None for name in ("fp32", "int4", "top64")] == [False, False, True]


@names
@settings(max_examples=10)
@given(seed=st.integers(0, 1000))
def test_values_are_those_that_the_protocol_describes(name: str, seed: int) -> None:
    which, values = codec.get(name, "gradient"), torch.randn(D, generator=torch.Generator().manual_seed(seed))
    body = which.encode(SCHEMA, values)
    back = decoded(which, body.header, bytes(body.data))
    assert back.tolist() == reference(name, body.header + bytes(body.data))
    first = values[:4096].abs()
    sent = back[:4096].nonzero()[:, 0].tolist()
    assert sorted(sent) == sorted(first.topk(int(name.removeprefix("top"))).indices.tolist())


@names
def test_of_equal_magnitudes_the_first_are_sent(name: str) -> None:
    which, kept = codec.get(name, "gradient"), int(name.removeprefix("top"))
    values = torch.full((D,), -1.0)
    values[[7, 4000]] = 5.0
    body = which.encode(SCHEMA, values)
    expected = torch.zeros(4096)
    expected[: kept - 1], expected[[7, 4000]] = -1.0, 5.0
    assert torch.equal(decoded(which, body.header, bytes(body.data))[:4096], expected)


@names
def test_golden_bytes(name: str) -> None:
    values = torch.tensor(GOLDEN["values"] * 50)[:D]
    values *= torch.linspace(1.0, 2.0, D)  # so that no two are equal
    body = codec.get(name, "gradient").encode(SCHEMA, values)
    assert bytes(body.header).decode("latin-1") == GOLDEN[name]["header"]
    assert bytes(body.data).hex() == GOLDEN[name]["data"]


@given(data=st.data())
def test_any_bytes_are_values_or_refused(data: st.DataObject) -> None:
    which = codec.get("top32", "gradient")
    header, size = which.encode(SCHEMA, torch.ones(D)).header, which.size_bounds(SCHEMA)[1]
    received = data.draw(st.binary(min_size=size, max_size=size))
    with pytest.raises(ProtocolError, match="a chunk does not have 32 positions"):
        decoded(which, header, received)


@pytest.mark.parametrize(("byte", "why"), [("low", "a position twice"), ("high", "does not have 128 positions")])
@pytest.mark.parametrize("read", [decoded, listed])
def test_wrong_positions_are_refused(byte: str, why: str, read) -> None:
    which = codec.get("top128", "gradient")
    body = which.encode(SCHEMA, torch.arange(D, 0, -1, dtype=torch.float32))  # the first 128 of each chunk are sent
    layout, data = which.open(body.header[PREFIX:], SCHEMA, body.data.nbytes), bytearray(body.data)
    data[layout.spans[byte][0]] ^= 1
    with pytest.raises(ProtocolError, match=why):
        read(which, body.header, bytes(data))


def test_what_is_left_out_is_sent_later() -> None:
    which, values = codec.get("top128", "gradient"), torch.randn(D, generator=torch.Generator().manual_seed(0))
    residual, sent = torch.zeros(D), torch.zeros(D)
    for _ in range(300):
        body = which.encode(SCHEMA, values, residual)
        sent += decoded(which, body.header, bytes(body.data))
    assert (sent / 300 - values).norm() < 0.1 * values.norm()


def test_a_value_that_is_no_number_stays_none() -> None:
    which, values = codec.get("top32", "gradient"), torch.ones(D).index_fill_(0, torch.tensor([5]), torch.nan)
    body = which.encode(SCHEMA, values)
    assert decoded(which, body.header, bytes(body.data)).isnan().any()
