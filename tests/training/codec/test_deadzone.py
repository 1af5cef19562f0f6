"""Values in a given number of bytes: the bytes that other languages must read, damaged ones, and what gets sent."""

import json
import math
import struct
import zlib
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgpt2.errors import ProtocolError
from fedgpt2.protocol.tensors import PREFIX, write_header
from fedgpt2.training import codec

GOLDEN = json.loads((Path(__file__).parents[2] / "golden" / "codecs.json").read_text())["sparse"]
SMALL = {"a": (100, 50), "b": (3,)}
LARGE = {"a.bias": (256,), "a.weight": (256, 512), "rows": (4096, 128)}


def size(schema):
    return sum(map(math.prod, schema.values()))


def drawn(schema, seed=0):
    return torch.randn(size(schema), generator=torch.Generator().manual_seed(seed))


def decoded(data, schema=SMALL, name="sparse16"):
    which, out = codec.get(name, "gradient"), torch.full((size(schema),), 9.0)
    layout = which.open(write_header({"data": (len(data),)}, "U8")[PREFIX:], schema, len(data))
    which.decode_into(layout, memoryview(bytearray(data)), out)
    return out


def reference(data):
    """Decode by the text of docs/protocol.md, value by value."""
    count, split = struct.unpack_from("<II", data)
    ends, steps = struct.unpack_from(f"<{count}I", data, 8), struct.unpack_from(f"<{count}f", data, 8 + 4 * count)
    symbols, found = zlib.decompress(data[8 + 8 * count :], -15), []
    levels = iter(symbols[split:])
    for gap in symbols[:split]:
        found += [0.0] * gap
        if gap < 255:
            negative, b = divmod(next(levels), 128)
            step = next(step for end, step in zip(ends, steps, strict=True) if len(found) < end)
            found.append((-1) ** negative * (b if b < 8 else (8 + b % 8) * 2 ** (b // 8 - 1)) * step)
    return torch.tensor(found + [0.0] * (ends[-1] - len(found)))


def body(gaps=(0,), levels=(1,), ends=(5000, 5003), *, split=None, count=None, after=b"", code=None):
    code = zlib.compress(bytes([*gaps, *levels]), wbits=-15) if code is None else code
    counts = struct.pack("<II", len(ends) if count is None else count, len(gaps) if split is None else split)
    return counts + np.array(ends, "<u4").tobytes() + np.ones(len(ends), "<f4").tobytes() + code + after


def test_golden_bytes():
    values = decoded(bytes.fromhex(GOLDEN["data"]))
    assert {str(i): float(values[i]) for i in values.nonzero()[:, 0].tolist()} == GOLDEN["values"]


@settings(max_examples=25, deadline=None)
@given(st.integers(0, 2**32), st.sampled_from([16, 64, 2048]), st.floats(0, 3), st.integers(-20, 20))
def test_any_values_fit_and_decode_as_the_protocol_says(seed, ratio, tails, exponent):
    which = codec.get(f"sparse{ratio}", "gradient")
    values = drawn(SMALL, seed) * (tails * drawn(SMALL, seed + 1)).exp() * 2.0**exponent
    data = bytes(which.encode(SMALL, values).data)
    assert len(data) <= 8 + 8 * len(SMALL) + max(64, 4 * size(SMALL) // ratio)
    back = decoded(data, name=which.name)
    assert torch.equal(back, reference(data))
    assert ((back - values).abs() <= values.abs()).all()


@pytest.mark.parametrize("ratio", [16, 128, 1024])
def test_the_bytes_are_used_and_entries_are_the_decoded_values(ratio):
    which = codec.get(f"sparse{ratio}", "gradient")
    sent = which.encode(LARGE, drawn(LARGE))
    assert sent.data.nbytes > 0.85 * which.size_bounds(LARGE)[1]
    layout = which.open(sent.header[PREFIX:], LARGE, sent.data.nbytes)
    positions, values = codec.sparse(which.name).entries(LARGE, layout, sent.data, torch.device("cpu"))
    back = decoded(sent.data, LARGE, which.name)
    assert positions.equal(back.nonzero()[:, 0])
    assert values.equal(back[positions])


def test_few_large_rows_cost_a_tensor_of_small_values_little():
    """A top-k codec of the same size sends nearly only the zeros of `rows`."""
    values = drawn(LARGE)
    _, matrix, rows = values.split([math.prod(shape) for shape in LARGE.values()])
    matrix *= 1e-4
    rows.view(4096, 128)[torch.arange(4096) % 100 > 0] = 0.0

    def errors(name):
        back = values.clone()
        codec.round_trip(codec.get(name, "gradient"), LARGE, back)
        _, *parts = back.split([256, len(matrix), len(rows)])
        return [float((part - own).norm() / own.norm()) for part, own in zip(parts, (matrix, rows), strict=True)]

    assert codec.CODECS["sparse128"].longest_body(LARGE) < codec.CODECS["top128"].longest_body(LARGE)
    (in_matrix, in_rows), top = errors("sparse128"), errors("top128")
    assert in_matrix < 0.75 < top[0]
    assert in_rows < 0.15


def test_feedback_sends_everything_in_the_end():
    which, values, residual = codec.get("sparse64", "gradient"), drawn(SMALL), torch.zeros(size(SMALL))
    total = sum(decoded(which.encode(SMALL, values, residual).data, name=which.name) for _ in range(200))
    assert (total / 200 - values).norm() < 0.1 * values.norm()


def test_equal_values_fit_too():
    which = codec.get("sparse2048", "gradient")
    assert which.encode(LARGE, torch.ones(size(LARGE))).data.nbytes <= which.size_bounds(LARGE)[1]


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
def test_a_value_that_is_not_finite_shows(value):
    values = drawn(SMALL)
    values[77] = value
    assert decoded(codec.get("sparse16", "gradient").encode(SMALL, values).data).isnan().any()


@pytest.mark.parametrize(
    "data",
    [
        body(count=0),
        body(count=1000),
        body(ends=(5000, 5004)),
        body(ends=(5004, 5003)),
        body(gaps=(0, 0)),
        body(levels=(1, 1)),
        body(gaps=(255,), levels=(), split=2),
        body(gaps=(*[255] * 19, 158)),
        body(after=b"\0"),
        body()[:-1],
        body(code=b""),
        body(code=b"\xff" * 9),
        body(gaps=[0] * 5000, levels=[1] * 5000),
    ],
    ids=range(13),
)
def test_a_damaged_body_is_refused(data):
    with pytest.raises(ProtocolError):
        decoded(data)


def test_the_last_value_can_be_sent():
    assert decoded(body(gaps=(*[255] * 19, 157)))[-1] == 1.0
