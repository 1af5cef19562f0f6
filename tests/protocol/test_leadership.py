"""Terms in orders: their bytes, and which of two is the later one."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedgpt2.errors import ProtocolError
from fedgpt2.protocol.following import Mandate, Progress, Standing
from fedgpt2.protocol.leadership import NO_TERM, Term
from fedgpt2.protocol.messages import Info, Order, decode, encode
from tests.miner.test_order_checks import ORDER


def order(sender, number, names="ab", **changes):
    term = msgspec.to_builtins(Term(number, tuple(names)))
    return decode(encode(msgspec.structs.replace(ORDER, sender=sender, ext={"term": term}, **changes)), Order)


def test_golden_bytes():
    assert b'"ext":{"term":{"number":7,"validators":["a","b"]}}' in encode(order("a", 7))
    assert (order("a", 7).term, ORDER.term) == (Term(7, ("a", "b")), NO_TERM)
    codecs = dict.fromkeys(("state_codecs", "gradient_codecs", "strategies", "versions"), ())
    info = Info(hotkey="m", package="p", message_bytes=1 << 20, challenge="0" * 64, **codecs)
    assert not info.knows_terms
    assert msgspec.structs.replace(info, ext={"terms": True}).knows_terms


def test_a_successor_is_named_of_the_same_run_and_has_a_higher_term():
    before = order("a", 1)
    assert order("b", 2).succeeds(before)
    assert not order("b", 1).succeeds(before)
    assert not order("b", 2, run_id="cd" * 32).succeeds(before)
    assert not order("c", 2, "abc").succeeds(before)


@pytest.mark.parametrize(("number", "names"), [(-1, "a"), (1, "a" * 17), (1, ["a" * 129]), (1.5, "a")])
def test_a_malformed_term(number, names):
    with pytest.raises(ProtocolError, match=r"ext\.term"):
        _ = order("a", number, names).term


@given(st.lists(st.tuples(st.sampled_from("abc"), st.integers(1, 5))))
def test_accepted_terms_never_fall_and_each_has_one_leader(orders):
    seen, accepted = {}, []
    for leader, number in orders:
        if Term(number, tuple("abc")).ended_by(leader, seen) is None:
            seen[leader] = number
            accepted.append((number, leader))
    assert accepted == sorted(accepted)
    assert len(set(accepted)) == len(dict(accepted))


def test_golden_standing():
    data = (
        b'{"candidate":true,"challenge":"' + b"0" * 64 + b'","followers_port":8087,"hears_leader":true,"leading":false,'
        b'"mandate":{"leader":"a","term":2},"progress":{"round":9,"term":1},"sender":"b","v":1}'
    )
    standing = decode(data, Standing)
    assert (encode(standing), standing.mandate, standing.progress) == (data, Mandate(2, "a"), Progress(1, 9))
