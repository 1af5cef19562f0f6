"""Blocks of small integers: the bytes that other languages must read and write, and any bytes at all."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from safetensors.numpy import load, save

from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.training import codec

GOLDEN = json.loads((Path(__file__).parents[2] / "golden" / "codecs.json").read_text())
SCHEMA = {"a": (10, 10), "b": (3,)}
D = 103  # two blocks, the second with 39 values
names = pytest.mark.parametrize("name", ["int8", "int4"])


def reference(name: str, body: bytes) -> np.ndarray:
    """Decode by the text of spec/weights.md, in numpy."""
    tensors = load(body)
    scales = (tensors["scales"].view("<u2").astype("<u4") << 16).view("<f4")
    codes = tensors["codes"].reshape(len(scales), -1)
    if name == "int4":
        codes = np.concatenate([codes & 15, codes >> 4], axis=1)
    q = codes.astype(np.float32) - (8 if name == "int4" else 128)
    return (q * scales[:, None]).ravel()[:D]


@names
@given(seed=st.integers(0, 1000))
def test_values_are_those_that_the_protocol_describes(name: str, seed: int) -> None:
    which, back = codec.get(name, "gradient"), torch.empty(D)
    values = torch.randn(D, generator=torch.Generator().manual_seed(seed)).mul_(2.0 ** (seed % 60 - 30))
    body = which.encode(SCHEMA, values)
    which.decode_into(which.open(body.header[PREFIX:], SCHEMA, body.data.nbytes), body.data, back)
    assert back.tolist() == reference(name, body.header + bytes(body.data)).tolist()


@names
def test_golden_bytes(name: str) -> None:
    body = codec.get(name, "gradient").encode(SCHEMA, torch.tensor(GOLDEN["values"]))
    assert bytes(body.header).decode("latin-1") == GOLDEN[name]["header"]
    assert bytes(body.data).hex() == GOLDEN[name]["data"]


@names
def test_tensors_may_come_in_another_order(name: str) -> None:
    which, values = codec.get(name, "gradient"), torch.arange(D, dtype=torch.float32)
    body = which.encode(SCHEMA, values)
    tensors = load(body.header + bytes(body.data))
    other = save({"scales": tensors["scales"], "codes": tensors["codes"]})
    length = PREFIX + int.from_bytes(other[:PREFIX], "little")
    backs = []
    for header, data in ((bytes(body.header), bytes(body.data)), (other[:length], other[length:])):
        backs.append(torch.empty(D))
        which.decode_into(which.open(header[PREFIX:], SCHEMA, len(data)), memoryview(bytearray(data)), backs[-1])
    assert torch.equal(*backs)


@names
@given(data=st.data())
def test_any_bytes_are_values(name: str, data: st.DataObject) -> None:
    which, memory = codec.get(name, "gradient"), torch.full((D + 1,), 7.0)
    size = which.size_bounds(SCHEMA)[1]
    received = bytearray(data.draw(st.binary(min_size=size, max_size=size)))
    header = which.encode(SCHEMA, torch.ones(D)).header[PREFIX:]
    which.decode_into(which.open(header, SCHEMA, size), memoryview(received), memory[:D])
    assert memory[D] == 7.0


@names
def test_values_that_are_no_numbers_stay_none(name: str) -> None:
    which, back = codec.get(name, "gradient"), torch.empty(D)
    body = which.encode(SCHEMA, torch.ones(D).index_fill_(0, torch.tensor([5]), torch.nan))
    which.decode_into(which.open(body.header[PREFIX:], SCHEMA, body.data.nbytes), body.data, back)
    assert back[:64].isnan().all()
    assert back[64:].tolist() == pytest.approx([1.0] * (D - 64), rel=0.01)
