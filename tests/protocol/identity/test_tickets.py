"""Tickets stand in for equal clocks, and let no request pass that a time stamp would stop."""

import hashlib
import time

import pytest

from fedgpt2.errors import Reason, Refused
from fedgpt2.protocol.identity.signing import Authenticator
from fedgpt2.protocol.identity.tickets import TICKET, StaleRequestError, TicketHolder

EMPTY = hashlib.sha256().hexdigest()
HOUR = 3600


class Pair:
    """A caller and a receiver, whose steady clocks move only by `wait`."""

    def __init__(self, caller, receiver):
        self.caller = caller
        self.receiver = receiver.hotkey
        self.held = TicketHolder()
        self.nanoseconds = 0

    def start_receiver(self):
        self.authenticator = Authenticator(self.receiver, allowed=None, proxies=False)

    def wait(self, seconds):
        self.nanoseconds += int(1e9 * seconds)

    def signed(self):
        return self.caller.headers("GET", "/", receiver=self.receiver, nonce=self.held.nonce(), ticket=self.held.ticket)

    def offer(self):
        with pytest.raises(StaleRequestError) as refusal:
            self.authenticator.verify(self.caller.headers("GET", "/", receiver=self.receiver, nonce=1), "", "GET", "/")
        return refusal.value.ticket

    def refusal(self, headers):
        try:
            self.authenticator.verify(headers, EMPTY, "GET", "/")
        except Refused as error:
            return error.reason
        return None


@pytest.fixture
def pair(validator, miner, monkeypatch):
    made = Pair(validator, miner)
    monkeypatch.setattr(time, "clock_gettime_ns", lambda _clock: made.nanoseconds)
    made.start_receiver()
    assert made.held.renew(made.offer())
    return made


def test_a_request_passes_once_however_old_its_ticket_is(pair):
    for seconds in (0, 1, 100 * HOUR):
        pair.wait(seconds)
        request = pair.signed()
        assert pair.refusal(request) is None
        assert pair.refusal(request) is Reason.REPLAY


@pytest.mark.parametrize(("seconds", "reason"), [(9, None), (11, Reason.STALE_REQUEST)])
def test_a_request_lasts_ten_seconds(pair, seconds, reason):
    request = pair.signed()
    pair.wait(seconds)
    assert pair.refusal(request) is reason


def test_no_request_outlives_its_receiver(pair):
    request = pair.signed()
    pair.start_receiver()
    assert pair.refusal(request) is Reason.STALE_REQUEST


def test_a_newer_ticket_does_not_revive_a_request(pair):
    request = pair.signed()
    pair.wait(HOUR)
    assert pair.refusal(request | {TICKET: pair.offer()}) is Reason.BAD_SIGNATURE


def test_a_ticket_with_a_later_time_yields_no_request_for_that_time(pair):
    pair.held.renew(f"{HOUR * 10**9:016x}{pair.offer()[16:]}")
    request = pair.signed()
    pair.wait(HOUR)
    assert pair.refusal(request) is Reason.STALE_REQUEST


@pytest.mark.parametrize("ticket", ["0", "z" * 48, "é" * 48])
def test_a_malformed_ticket_is_refused(pair, ticket):
    assert pair.refusal(pair.signed() | {TICKET: ticket}) is Reason.BAD_MESSAGE


@pytest.mark.parametrize("offered", ["", "x\r\nHost: y"])
def test_a_receiver_without_tickets_gets_time_stamps_again(pair, offered):
    assert pair.held.renew(offered)
    assert not pair.held.renew(offered)
    assert TICKET not in pair.signed()
    assert pair.refusal(pair.signed()) is None
