"""A fragment's sparse form has the values of its dense one."""

import torch
from hypothesis import given
from hypothesis import strategies as st

from fedgpt2.protocol.streaming import BITS, Fragment
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.training import codec


@given(size=st.integers(256, 1000), index=st.integers(0, 3), bits=st.sampled_from(sorted(BITS)))
def test_the_entries_are_the_decoded_values(size, index, bits):
    schema = {"a": (size,)}
    which = codec.get(Fragment(index, 4, bits).name, "gradient")
    body = which.encode(schema, torch.randn(size, generator=torch.Generator().manual_seed(size)))
    layout = which.open(body.header[PREFIX:], schema, body.data.nbytes)
    dense = torch.empty(size)
    which.decode_into(layout, body.data, dense)
    positions, values = which.entries(schema, layout, body.data, torch.device("cpu"))
    assert torch.equal(torch.zeros(size).index_add_(0, positions, values), dense)
