"""The codecs of fragments: their bytes, their partition of the weights, and their errors."""

import math

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from fedgpt2.errors import ProtocolError, Refused
from fedgpt2.protocol.streaming import BITS, Fragment
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.training import codec
from fedgpt2.training.codec.fragments import add_blocks, blocks_of, rounded

sizes = st.integers(64 * 12, 3000)
fragments = st.integers(1, 12).flatmap(
    lambda count: st.builds(Fragment, st.integers(0, count - 1), st.just(count), st.sampled_from(BITS))
)


def noise(size, seed=0):
    return torch.randn(size, generator=torch.Generator().manual_seed(seed))


def received(fragment, values):
    which, schema = codec.get(fragment.name, "gradient"), {"w": (len(values),)}
    body, out = which.encode(schema, values), torch.full_like(values, math.nan)
    assert which.name == fragment.name
    assert body.data.nbytes == fragment.data_bytes(len(values))
    which.decode_into(which.open(body.header[PREFIX:], schema, body.data.nbytes), body.data, out)
    return out


def test_golden_bytes():
    """Block 1 of 3 has a root mean square of 2, so its scale is 1.992 = 0x3FFF, and its codes are 0, 3, 3, 0."""
    values = torch.cat([noise(64), torch.tensor([-2.0, 2.0, 2.0, -2.0]).repeat_interleave(16), noise(64)])
    body = codec.get("fragment1of2x2", "update").encode({"w": (192,)}, values)
    assert bytes(body.data) == bytes([0b00_11_11_00] * 16) + bytes([0xFF, 0x3F])
    decoded = received(Fragment(1, 2, 2), values)
    assert decoded[64:128:16].tolist() == [level * 1.9921875 for level in (-1.5, 1.5, 1.5, -1.5)]


@given(sizes, st.integers(1, 12))
def test_the_fragments_cover_each_value_once(size, count):
    values, total = noise(size), torch.zeros(size)
    for index in range(count):
        fragment = Fragment(index, count, 1)
        add_blocks(total, fragment, blocks_of(values, fragment))
    assert torch.equal(total, values)


@given(sizes, fragments, st.integers(0, 99))
def test_only_the_fragment_arrives(size, fragment, seed):
    values = noise(size, seed)
    decoded, expected = received(fragment, values), torch.zeros(size)
    add_blocks(expected, fragment, rounded(blocks_of(values, fragment), fragment.bits))
    assert torch.equal(decoded, expected)


@pytest.mark.parametrize(("bits", "least_possible"), [(1, 0.3634), (2, 0.1188), (4, 0.01154)])
def test_gaussian_values_lose_what_theory_says(bits, least_possible):
    values = noise(1 << 16)
    error = (received(Fragment(0, 1, bits), values) - values).square().mean()
    assert 0.85 * least_possible < error < 1.02 * least_possible


def test_zeros_stay_zeros_and_nan_is_not_hidden():
    values = torch.zeros(128)
    assert not received(Fragment(0, 1, 2), values).any()
    values[3] = math.nan
    assert received(Fragment(0, 1, 2), values).isnan().any()


@pytest.mark.parametrize(
    "name", ["fragment6of6x2", "fragment0of0x2", "fragment0of6x3", "fragment00of6x2", "fragment0of6x2\n", "fragment"]
)
def test_other_names_are_unknown(name):
    with pytest.raises(Refused, match="codec"):
        codec.get(name, "gradient")


def test_a_fragment_is_no_complete_state_and_has_its_own_length():
    with pytest.raises(Refused, match="state codec"):
        codec.get("fragment0of6x2", "state")
    schema = {"w": (6400,)}
    body = codec.get("fragment0of4x2", "gradient").encode(schema, noise(6400))
    with pytest.raises(ProtocolError):
        codec.get("fragment0of6x2", "gradient").open(body.header[PREFIX:], schema, body.data.nbytes)


@pytest.mark.parametrize("bits", BITS)
@pytest.mark.parametrize("spikes", [1, 2, 8, 64])
def test_the_stated_error_bounds_that_of_a_block_with_few_large_values(bits, spikes):
    fragment = Fragment(0, 1, bits)
    values = torch.zeros(64)
    values[:spikes] = 1.0
    lost = received(fragment, values) - values
    assert lost.norm() <= codec.get(fragment.name, "gradient").relative_error * values.norm()
