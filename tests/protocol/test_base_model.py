"""An offer names a base by its digest, and can name neither a path nor a moving revision."""

import json

import pytest
from blake3 import blake3

from fedgpt2.errors import ProtocolError
from fedgpt2.protocol.base_model import BaseOffer
from fedgpt2.protocol.messages import decode

FILES = [{"name": f"{letter}.safetensors", "length": 5, "digest": letter * 64} for letter in "ab"]
DIGEST = blake3(b"a" * 64 + b"b" * 64).hexdigest()
MODEL = {"n_layer": 1, "n_head": 1, "n_embd": 4, "block_size": 8, "lora": {"rank": 1, "base": DIGEST}}


def offer(**changes):
    base = {"files": FILES, "repository": "owner/name", "revision": "c" * 40} | changes
    return json.dumps({"model": MODEL, "seq_len": 8, "base": base})


def test_digest_and_length_cover_all_files():
    base = decode(offer(), BaseOffer).base
    assert (base.digest, base.length) == (DIGEST, 10)


@pytest.mark.parametrize(
    "changes",
    [
        {"revision": "main"},
        {"revision": ""},
        {"repository": "../name"},
        {"files": FILES[::-1]},
        {"files": [FILES[0], FILES[1] | {"name": "../b.safetensors"}]},
        {"files": [FILES[0], FILES[1] | {"name": "pytorch_model.bin"}]},
    ],
)
def test_an_invalid_offer_is_refused(changes):
    with pytest.raises(ProtocolError):
        decode(offer(**changes), BaseOffer)
