"""Whose key is trusted: first contact, pins, changes, duplicates, and the refusal to start without pins."""

import pytest

from fedgpt2.config.network import is_loopback
from fedgpt2.errors import Reason, Refused, UsageError
from fedgpt2.protocol.identity.trusted_keys import KeyBook, require_validators

A, B = "127.0.0.1:8091", "127.0.0.1:8092"


def reason(book, *args) -> Reason:
    with pytest.raises(Refused) as caught:
        book.check(*args)
    return caught.value.reason


def test_the_first_key_is_recorded_and_then_expected():
    book = KeyBook({})
    assert book.check(A, None, "k1", False)
    assert not book.check(A, None, "k1", False)
    assert reason(book, A, None, "k2", False) is Reason.KEY_CHANGED


def test_a_record_of_an_earlier_run_counts():
    book = KeyBook({A: "k1"})
    assert reason(book, A, None, "k2", False) is Reason.KEY_CHANGED
    assert not book.check(A, None, "k1", False)


def test_another_key_is_accepted_when_asked_to():
    book = KeyBook({A: "k1"})
    assert book.check(A, None, "k2", True)
    assert reason(book, A, None, "k1", False) is Reason.KEY_CHANGED


def test_a_pin_beats_the_record_and_accept_new():
    book = KeyBook({A: "k1"})
    assert reason(book, A, "k2", "k1", True) is Reason.KEY_CHANGED
    assert book.check(A, "k2", "k2", False)


def test_two_axons_with_one_hotkey_are_one_miner():
    book = KeyBook({})
    book.check(A, None, "k1", False)
    assert reason(book, B, None, "k1", False) is Reason.DUPLICATE_HOTKEY
    assert book.check(B, None, "k2", False)  # the refusal left no record


def test_a_miner_may_move_once_its_old_axon_is_gone():
    book = KeyBook({A: "k1"})
    book.check(A, None, "k1", False)
    book.release(A)
    assert book.check(B, None, "k1", False)
    assert reason(book, A, None, "k1", False) is Reason.DUPLICATE_HOTKEY


def test_a_key_given_up_may_appear_elsewhere():
    book = KeyBook({})
    book.check(A, None, "k1", False)
    book.check(A, None, "k2", True)
    assert book.check(B, None, "k1", False)


def test_a_pinned_hotkey_is_reserved_for_its_address():
    book = KeyBook({}, reserved={"k1": B})
    assert reason(book, A, None, "k1", False) is Reason.DUPLICATE_HOTKEY
    assert book.check(B, "k1", "k1", False)
    book.release(B)
    assert reason(book, A, None, "k1", False) is Reason.DUPLICATE_HOTKEY


@pytest.mark.parametrize("host", ["localhost", "127.0.0.1", "127.9.9.9", "::1", "[::1]"])
def test_loopback_hosts(host):
    assert is_loopback(host)
    require_validators(host, ())


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "", "10.0.0.1", "example.org", "localhost.example.org", "127.1.1"])
def test_all_other_hosts_need_validators(host):
    assert not is_loopback(host)
    with pytest.raises(UsageError, match=r"--axon\.validators"):
        require_validators(host, ())
    require_validators(host, ("k1",))


def test_an_address_keeps_its_last_key_while_it_is_disconnected():
    book = KeyBook({})
    book.check(A, None, "k1", False)
    book.release(A)
    assert (book.key_of(A), book.key_of(B)) == ("k1", None)
