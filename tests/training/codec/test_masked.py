"""The codec of masked answers loses no bit, and sends only as many values as the second factors have."""

import pytest
import torch

from fedgpt2.errors import ProtocolError, UsageError
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.training import codec

SCHEMA = {"q.lora_A.default.weight": (4, 9), "q.lora_B.default.weight": (2**14, 4)}


def test_every_integer_of_16_bits_arrives_as_it_was_sent():
    masked = codec.get("masked", "gradient")
    values = torch.cat([torch.arange(-(2**15), 2**15), torch.zeros(36)])
    body = masked.encode(SCHEMA, values)
    assert body.data.nbytes == 2 * 2**16
    out = torch.ones_like(values)
    masked.decode_into(masked.open(body.header[PREFIX:], SCHEMA, body.data.nbytes), body.data, out)
    assert torch.equal(out, values)
    with pytest.raises(ProtocolError):
        masked.open(body.header[PREFIX:], SCHEMA, body.data.nbytes - 2)


def test_no_setting_chooses_it():
    with pytest.raises(UsageError):
        codec.check("--codec.gradient", "masked", "gradient")
