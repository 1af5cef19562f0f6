"""`AdaptiveCodec.nearest`: the values that were encoded stay; others move to where they give the same body."""

import pytest
import torch

from fedgpt2 import codec
from fedgpt2.protocol.tensors import PREFIX

SCHEMA = {"a": (64, 64), "b": (64,)}


@pytest.mark.parametrize("seed", range(3))
def test_nearest_values(seed):
    values = torch.randn(4160, generator=torch.Generator().manual_seed(seed)) ** 5
    which, decoded = codec.get("sparse16", "update"), torch.empty(4160)
    body = which.encode(SCHEMA, values)
    which.decode_into(which.open(body.header[PREFIX:], SCHEMA, body.data.nbytes), body.data, decoded)
    same, small, large = values.clone(), -values, values * 1000
    for each in (same, small, large):
        which.nearest(SCHEMA, body.data, each)
    torch.testing.assert_close(same, values)
    sent = decoded != 0
    assert (small[sent] / decoded[sent]).min() > 0.79
    assert (small[sent] / decoded[sent]).max() <= 1 <= (large[sent] / decoded[sent]).min()
    assert large[~sent].abs().max() <= decoded[sent].abs().max()
