"""Values on a device: the same bytes as on the CPU, and only encoded bytes are copied."""

import pytest
import torch

from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.training import codec
from fedgpt2.training.codec.interface import FixedLength
from tests.gpu import second_device
from tests.gpu.isolated import isolated

from . import deflate

D = 3 * 4096 + 77
SCHEMA = {"a": (D - 7,), "b": (7,)}


def drawn(seed):
    """Values with a run of zeros and many equal magnitudes."""
    values = torch.randn(D, generator=torch.Generator().manual_seed(seed))
    values[:4000], values[5000:9000] = 0.0, values[5000:9000].round()
    return values


def decoded(which, body, out):
    which.decode_into(which.open(body.header[PREFIX:], SCHEMA, body.data.nbytes), body.data, out)
    return out


def compare_with_cpu(which, device):
    values = drawn(0)
    there = values.to(device, copy=True)
    body = which.encode(SCHEMA, values)
    assert which.encode(SCHEMA, there) == body
    assert which.encode(SCHEMA, there, codec.Scratch()) == body
    wanted = decoded(which, body, torch.empty(D))
    assert decoded(which, body, drawn(1).to(device)).cpu().equal(wanted)
    codec.round_trip(which, SCHEMA, there)
    assert there.cpu().equal(wanted)


@pytest.mark.parametrize("kind", ["cuda", "mps"])
@isolated
def test_every_codec_gives_the_bytes_and_values_of_the_cpu(kind):
    second_device.install(kind=kind)
    deflate.register()
    for name in codec.names("gradient"):
        compare_with_cpu(codec.get(name, "gradient"), kind)


@isolated
def test_only_encoded_bytes_cross_through_one_pinned_buffer():
    second_device.install()
    for name in (name for name in codec.names("gradient") if isinstance(codec.CODECS[name], FixedLength)):
        which, scratch, values = codec.get(name, "gradient"), codec.Scratch(), drawn(0).to("cuda")
        with second_device.label(name):
            for _ in range(2):
                decoded(which, which.encode(SCHEMA, values, scratch=scratch), values)
            codec.round_trip(which, SCHEMA, values)
        counts, size = second_device.counts[name], which.size_bounds(SCHEMA)[1]
        assert (counts["h2d_bytes"], counts["pinned_bytes"]) == (2 * size, size)
        assert counts["d2h_bytes"] - counts["pageable_bytes"] == 2 * size
        assert counts["pageable_bytes"] == 0


def test_a_users_lossy_codec_gets_values_on_the_cpu(monkeypatch):
    class Own:
        def __getattr__(self, name):
            return getattr(codec.CODECS["int8"], name)

    monkeypatch.setitem(codec.CODECS._items, "own", Own())
    own, values = codec.get("own", "gradient"), drawn(0)
    compare_with_cpu(own, "cpu")
    assert own.encode(SCHEMA, values) == codec.CODECS["int8"].encode(SCHEMA, values)
