"""The messages about shared memory are read back, and anything else is refused."""

import msgspec
import pytest

from fedgpt2.errors import ProtocolError
from fedgpt2.protocol.shared_memory import Body, Reply, Weights, decode_note


@pytest.mark.parametrize("note", [Reply(accepted=True), Weights("a" * 64, Body("bf16", 128, 16))])
def test_a_message_is_read_back(note):
    assert decode_note(msgspec.json.encode(note)) == note


@pytest.mark.parametrize("data", [b"", b"\xff", b'{"type":"other"}', b'{"type":"copied","digest":"short"}'])
def test_other_bytes_are_refused(data):
    with pytest.raises(ProtocolError):
        decode_note(data)
