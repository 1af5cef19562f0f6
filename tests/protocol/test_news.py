"""What a miner says of itself for joining, and the news that it gets."""

import msgspec
import pytest

from fedgpt2.errors import PeerError
from fedgpt2.protocol.messages import BlobRef, Info, decode
from fedgpt2.protocol.news import FinalModel, News

WEIGHTS = BlobRef(digest="a" * 64, length=8, codec="fp32")
TOKENIZER = BlobRef(digest="b" * 64, length=9, codec="json")
NEWS = News(run_id="0" * 64, sender="v", receiver="m", state="running", round=3, tokens=96)


def info(ext):
    lists = dict.fromkeys(("versions", "state_codecs", "gradient_codecs", "strategies"), ())
    return Info(hotkey="m", package="p", message_bytes=1 << 20, challenge="", ext=ext, **lists)


def changed(**fields):
    return msgspec.json.encode(msgspec.to_builtins(NEWS) | fields)


@pytest.mark.parametrize("value", [True, False, 1, "true", None])
def test_only_true_announces_encryption_or_a_wish_for_news(value):
    assert info({"tls": value}).encrypts is (value is True)
    assert info({"news": value}).reads_news is (value is True)
    assert info({"duplex": value}).duplex is (value is True)
    assert info({"tickets": value}).takes_tickets is (value is True)


@pytest.mark.parametrize(("ext", "name"), [({"name": "Ada"}, "Ada"), ({"name": 7}, ""), ({}, "")])
def test_only_a_text_is_a_name(ext, name):
    assert info(ext).name == name


def test_a_model_names_its_tokenizer_only_if_it_has_one():
    assert FinalModel(weights=WEIGHTS, end_of_text=0).blobs == (WEIGHTS,)
    assert FinalModel(weights=WEIGHTS, tokenizer=TOKENIZER, end_of_text=0).blobs == (WEIGHTS, TOKENIZER)


def test_fields_of_later_versions_are_ignored():
    assert decode(changed(weather="fine"), News) == NEWS


@pytest.mark.parametrize("fields", [{"progress": 1.5}, {"state": "won"}, {"round": -1}])
def test_impossible_news_are_refused(fields):
    with pytest.raises(PeerError):
        decode(changed(**fields), News)
