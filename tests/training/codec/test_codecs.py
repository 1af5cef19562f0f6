"""Every registered codec through one suite."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays
from safetensors.torch import load as safetensors_load

from fedgpt2.errors import ProtocolError, Reason, Refused, UsageError
from fedgpt2.protocol.tensors import PREFIX, Layout
from fedgpt2.training import codec
from fedgpt2.training.codec.dense import Dense

SCHEMA = {"b.bias": (3,), "a.weight": (2, 3), "c": ()}
D = 10
NAMES = codec.CODECS.names
ALL = [codec.CODECS[name] for name in NAMES]
codecs = pytest.mark.parametrize("which", ALL, ids=NAMES)
dense = pytest.mark.parametrize("which", [codec.CODECS[name] for name in ("fp32", "bf16")], ids=["fp32", "bf16"])
values = arrays(np.float32, D, elements=st.floats(-(2.0**100), 2.0**100, width=32, allow_subnormal=False))


def decoded(which: codec.Codec, body: codec.Payload) -> torch.Tensor:
    """The values of a body, in memory of their own."""
    layout = which.open(body.header[PREFIX:], SCHEMA, body.data.nbytes)
    return codec.decode(which, layout, memoryview(bytearray(body.data)), lambda: torch.empty(D))


@given(array=values)
def test_round_trip_is_within_the_stated_bounds(array: np.ndarray) -> None:
    flat = torch.from_numpy(array.copy())
    for which in ALL:  # drawing takes longer than everything else here
        body = which.encode(SCHEMA, flat)
        least, most = which.size_bounds(SCHEMA)
        assert least <= body.data.nbytes <= most
        assert len(body.header) + body.data.nbytes <= which.longest_body(SCHEMA)
        lost = decoded(which, body).double() - flat.double()
        assert lost.norm() <= which.relative_error * flat.double().norm() + 1e-36, which.name
        if isinstance(which, Dense):
            assert bool((lost.abs() <= which.relative_error * flat.abs() + 1e-37).all())


@settings(max_examples=25)  # each takes five passes through every codec
@given(array=values)
def test_scratch_memory_changes_nothing(array: np.ndarray) -> None:
    flat = torch.from_numpy(array.copy())
    for which in ALL:
        scratch = codec.Scratch()
        which.encode(SCHEMA, torch.ones(D), scratch=scratch)
        body = which.encode(SCHEMA, flat, scratch=scratch)
        assert bytes(body.data) == bytes(which.encode(SCHEMA, flat).data), which.name
        rounded = flat.clone()
        codec.round_trip(which, SCHEMA, rounded)
        assert rounded.numpy().tobytes() == decoded(which, body).numpy().tobytes(), which.name


@dense
def test_body_is_a_safetensors_file(which: codec.Codec) -> None:
    body = which.encode(SCHEMA, torch.arange(D, dtype=torch.float32))
    tensors = safetensors_load(body.header + bytes(body.data))
    assert {k: tuple(v.shape) for k, v in tensors.items()} == SCHEMA
    assert tensors["a.weight"].float().flatten().tolist() == [0, 1, 2, 3, 4, 5]
    assert len(body.header) % 64 == 0


@dense
def test_tensors_in_another_order_are_put_right(which: Dense) -> None:
    item = which.size_bounds({"x": (1,)})[0]
    spans = {"c": (0, item), "b.bias": (item, 4 * item), "a.weight": (4 * item, 10 * item)}
    layout = Layout(which.dtype, spans, 10 * item)
    data = memoryview(bytearray(which.encode(SCHEMA, torch.tensor([9.0, 6, 7, 8, 0, 1, 2, 3, 4, 5])).data))
    assert which.view(layout, data) is None
    assert codec.decode(which, layout, data, lambda: torch.empty(D)).tolist() == list(range(D))


@codecs
def test_a_data_region_of_another_length_is_refused(which: codec.Codec) -> None:
    body = which.encode(SCHEMA, torch.ones(D))
    with pytest.raises(ProtocolError) as caught:
        which.open(body.header[PREFIX:], SCHEMA, which.size_bounds(SCHEMA)[1] + 1)
    assert caught.value.reason is Reason.WRONG_LENGTH


def test_fp32_copies_nothing() -> None:
    which, flat = codec.get("fp32", "state"), torch.arange(D, dtype=torch.float32)
    body = which.encode(SCHEMA, flat)
    flat[0] = 42
    assert body.data[:4] == torch.tensor(42.0).numpy().tobytes()
    received = bytearray(body.data)
    layout = which.open(body.header[PREFIX:], SCHEMA, len(received))
    view = codec.decode(which, layout, memoryview(received), lambda: torch.empty(D))
    received[0:4] = b"\0\0\0\0"
    assert view[0] == 0


def test_bf16_rounds_into_the_memory_it_is_given() -> None:
    which, scratch, received = codec.get("bf16", "gradient"), codec.Scratch(), torch.empty(D)
    body = which.encode(SCHEMA, torch.full((D,), 1.0 + 2**-9), scratch=scratch)
    layout = which.open(body.header[PREFIX:], SCHEMA, body.data.nbytes)
    assert codec.decode(which, layout, body.data, lambda: received) is received
    assert received.tolist() == [1.0] * D
    assert scratch.take(2 * D).view(torch.bfloat16).tolist() == [1.0] * D


def test_an_unknown_codec_is_refused() -> None:
    with pytest.raises(Refused, match="known here: fp32, bf16") as caught:
        codec.get("zip", "state")
    assert caught.value.reason is Reason.UNSUPPORTED_CODEC
    with pytest.raises(UsageError, match=r"--codec.state zip: no such codec; one of fp32, bf16"):
        codec.check("--codec.state", "zip", "state")


def test_a_codec_serves_its_roles_only(monkeypatch: pytest.MonkeyPatch) -> None:
    sparse = replace(codec.get("bf16", "gradient"), name="sparse", roles=frozenset({"gradient"}))
    monkeypatch.setitem(codec.CODECS._items, "sparse", sparse)
    assert codec.names("state") == ("fp32", "bf16", "int8")
    assert codec.get("sparse", "gradient") is sparse
    with pytest.raises(Refused, match="state codec 'sparse'"):
        codec.get("sparse", "state")
    with pytest.raises(UsageError, match=r"--codec.state sparse: no such codec; one of fp32, bf16"):
        codec.check("--codec.state", "sparse", "state")


def test_only_fp32_is_raw() -> None:
    names = [*NAMES, "fragment0of6x2", "zip"]
    assert [name for name in names if codec.traits(name).raw] == ["fp32"]
