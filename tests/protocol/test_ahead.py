"""The first windows of the next round in an order."""

from pathlib import Path

import msgspec
import pytest

from fedgpt2.errors import ProtocolError
from fedgpt2.protocol.messages import Order, decode, encode
from tests.miner.test_order_checks import ORDER

GOLDEN = '"ext":{"ahead":{"blobs":[],"pages":[5,2],"windows":[[0,3],[1]]}}'


def order(**entry):
    return decode(encode(msgspec.structs.replace(ORDER, ext={"ahead": {"pages": (5, 2), **entry}})), Order)


def test_golden_bytes():
    named = order(windows=((0, 3), (1,)), blobs=[])
    assert GOLDEN in encode(named).decode()
    assert GOLDEN in (Path(__file__).parents[2] / "spec" / "streaming.md").read_text()
    ahead = named.ahead
    assert (ahead.round, ahead.parent, ahead.n_windows, ahead.ahead) == (ORDER.round + 1, ORDER.parent, 3, None)
    assert (ahead.assignment.pages, ahead.assignment.slot) == ((5, 2), ORDER.assignment.slot)


def test_malformed_windows_are_a_protocol_error():
    with pytest.raises(ProtocolError, match=r"ext\.ahead"):
        _ = order(windows=[[-1], [0]]).ahead


def test_offered_pages_are_blobs_of_the_order():
    named = order(windows=((0,), (1,)), blobs=[["a" * 64, 6], ["b" * 64, 8]], later="ignored")
    assert [(ref.digest[0], ref.length) for ref in named.every_page] == [("a", 6), ("b", 8)]
    assert named.pages == ORDER.every_page == ()
