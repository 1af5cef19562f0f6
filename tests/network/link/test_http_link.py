"""An order over HTTP: what is retried, what ends it, and whose fault it is."""

import time
from types import SimpleNamespace

import msgspec
import pytest

from fedgpt2.errors import Culprit, NetworkError, ProtocolError, Reason, Refused
from fedgpt2.network.link import http_link, interface
from fedgpt2.network.link.http_link import DialLink
from fedgpt2.network.link.interface import Traffic
from fedgpt2.protocol.messages import Accepted, Failure, Lack, WorkStatus
from tests.protocol.test_streaming import REQUEST

from .orders import CONNECTED, LIMITS, MINER, OTHER, STATE, collect, contribution, gradient, issue

pytestmark = pytest.mark.usefixtures("virtual_clock")

CUT = NetworkError(Reason.CUT_OFF, "cut")
GONE = NetworkError(Reason.UNREACHABLE, "connection refused")
GRADIENT = gradient()


@pytest.fixture
def issued():
    return issue()


def lacking(have, digest=STATE.ref.digest):
    return (Lack(digest=digest, have=have),)


def signed_failure(issued, word):
    order = issued.order
    failure = Failure(
        run_id=order.run_id,
        round=order.round,
        work_id=issued.work_id,
        sender=MINER.hotkey,
        receiver=order.sender,
        reason=word,
        detail="no text",
    )
    return MINER.seal("failure", failure)


class ScriptedClient:
    """An axon's client with a good answer, and a list of what goes wrong first, by step."""

    def __init__(self, issued, envelope=None, lacks=(), first=(), **troubles):
        """`first` are answers given before `envelope`, one a poll, None for pending; so are `lacks`, one an order."""
        self.bytes_sent, self.bytes_received = 0, 0
        self.calls, self.troubles = [], {step: list(errors) for step, errors in troubles.items()}
        self.contribution = contribution(issued, GRADIENT.ref)
        self.envelope = envelope or MINER.seal("contribution", self.contribution)
        self.lacks, self.first = list(lacks) or [()], list(first)

    def _step(self, name):
        self.calls.append(name)
        if self.troubles.get(name):
            error = self.troubles[name].pop(0)
            if error is not None:
                raise error

    async def post_order(self, envelope):
        self._step("order")
        lacks = self.lacks.pop(0) if len(self.lacks) > 1 else self.lacks[0]
        return Accepted(work_id="0" * 64, lacks=lacks)

    async def put_blob(self, blob, have):
        self._step("put")
        self.bytes_sent += blob.ref.length - have

    async def wait(self, work_id, seconds, silence):
        self._step("wait")
        answer = self.first.pop(0) if self.first else self.envelope
        return WorkStatus(state="done" if answer else "pending", answer=answer)

    async def get_blob(self, incoming):
        whole = GRADIENT.header + bytes(GRADIENT.data)
        while incoming.have < len(whole):
            incoming.feed(whole[incoming.have : incoming.have + len(whole) // 3 + 1])
            self._step("get")
        self.bytes_received += len(whole)
        return await incoming.finish()

    async def nothing(self):
        self._step("none")


async def run(issued, client, monkeypatch, pauses=(0.0, 0.0), apart=0.0, lost=lambda _why: None):
    monkeypatch.setattr(http_link, "_BACK_OFF", pauses)
    monkeypatch.setattr(http_link, "_POLL_INTERVAL", apart)
    return await collect(DialLink(client, CONNECTED, LIMITS, lost), issued)


async def test_an_answer_counts_even_if_the_miner_says_that_it_still_downloads(issued, monkeypatch):
    client = ScriptedClient(issued, lacks=[(Lack(digest=STATE.ref.digest, have=0, downloading=True),)])
    result = await run(issued, client, monkeypatch)
    assert result.received is not None
    assert client.calls == ["order", "wait", "get", "get", "get"]


async def test_order_state_answer_gradient(issued, monkeypatch):
    client = ScriptedClient(issued, lacks=[lacking(2)])
    result = await run(issued, client, monkeypatch)
    assert client.calls == ["order", "put", "wait", "get", "get", "get"]
    assert result.answered
    assert bytes(result.received.data) == bytes(GRADIENT.data)
    assert (result.traffic.bytes_down, result.traffic.bytes_up) == (3, GRADIENT.ref.length)
    assert 0 < result.traffic.sent <= result.traffic.described <= result.traffic.received


async def test_how_much_of_the_weights_has_arrived_is_known_on_the_way(issued):
    client, traffic, seen = ScriptedClient(issued, lacks=[lacking(2)]), Traffic(), []
    put = client.put_blob

    async def watched(blob, have):
        seen.append(traffic.transfer())
        await put(blob, have)
        seen.append(traffic.transfer())

    client.put_blob, whole = watched, STATE.ref.length
    link = DialLink(client, CONNECTED, LIMITS)
    await link.offer(issued, {STATE.ref.digest: STATE}, traffic, lambda size: memoryview(bytearray(size)))
    assert seen == [(2, whole), (whole, whole)]
    assert traffic.transfer() == (GRADIENT.ref.length, GRADIENT.ref.length)


async def test_a_busy_miner_is_asked_until_the_turn_has_come(issued, monkeypatch):
    monkeypatch.setattr(http_link, "_BUSY_PAUSES", (0.0,))
    client = ScriptedClient(issued, order=[Refused(Reason.BUSY)] * 9)
    assert (await run(issued, client, monkeypatch)).received is not None


async def test_an_order_that_was_too_large_for_its_turn_is_late_so_that_the_next_is_smaller(issued, monkeypatch):
    client = ScriptedClient(issued, signed_failure(issued, "late"), order=[None, Refused(Reason.BUSY)])
    assert (await run(issued, client, monkeypatch)).failure.reason is Reason.LATE
    assert client.calls.count("order") == 2


async def test_a_broken_link_is_tried_again_with_the_same_order(issued, monkeypatch):
    client = ScriptedClient(issued, order=[GONE], wait=[CUT])
    result = await run(issued, client, monkeypatch)
    assert result.received is not None
    assert client.calls[:4] == ["order", "order", "wait", "order"]


async def test_a_transfer_goes_on_where_it_was_cut_and_progress_earns_new_tries(issued, monkeypatch):
    client = ScriptedClient(issued, get=[CUT, CUT], wait=[CUT, CUT, None, CUT, None])
    result = await run(issued, client, monkeypatch)
    assert result.received is not None
    assert client.calls.count("get") == 3  # a third of the body each: nothing twice


async def test_an_upload_that_gets_further_each_time_earns_new_tries(issued, monkeypatch):
    client = ScriptedClient(issued, lacks=[lacking(have) for have in (0, 1, 2, 3, 4)], put=[CUT] * 5)
    result = await run(issued, client, monkeypatch)
    assert result.received is not None
    assert client.calls.count("put") == 6


async def test_an_upload_that_restarts_each_time_is_given_up(issued, monkeypatch):
    client = ScriptedClient(issued, lacks=[lacking(2), lacking(0)], put=[CUT] * 9)
    result = await run(issued, client, monkeypatch)
    assert (result.failure, client.calls.count("put")) == (CUT, 3)


async def test_a_miner_that_says_it_is_at_work_earns_new_tries(issued, monkeypatch):
    client = ScriptedClient(issued, first=[None] * 5, wait=[None, CUT] * 5)
    result = await run(issued, client, monkeypatch)
    assert result.received is not None
    assert client.calls.count("order") == 6


async def test_an_answer_of_which_nothing_comes_is_given_up(issued, monkeypatch):
    client = ScriptedClient(issued, none=[CUT] * 9)
    client.get_blob = lambda _: client.nothing()
    result = await run(issued, client, monkeypatch)
    assert (result.failure, client.calls.count("none")) == (CUT, 3)


@pytest.mark.parametrize(("digest", "asked"), [("f" * 64, 2), (None, 1)])
async def test_the_time_of_commitment_is_that_of_the_digest(issued, monkeypatch, digest, asked):
    good = contribution(issued, GRADIENT.ref)
    blob = msgspec.structs.replace(good.blob, digest=digest or good.blob.digest)
    told = MINER.seal("contribution", msgspec.structs.replace(good, blob=blob, seconds=9.0))
    client = ScriptedClient(issued, first=[told], get=[CUT])
    monkeypatch.setattr(http_link, "_BACK_OFF", (0.0, 0.0))
    monkeypatch.setattr(http_link, "_POLL_INTERVAL", 0.0)
    monkeypatch.setattr(interface, "time", SimpleNamespace(monotonic=lambda: client.calls.count("wait")))
    link, traffic = DialLink(client, CONNECTED, LIMITS), Traffic(began=0.0)
    received = await link.offer(issued, {STATE.ref.digest: STATE}, traffic, lambda size: memoryview(bytearray(size)))
    assert received.contribution == good
    assert (traffic.described, traffic.received) == (asked, 2)


async def test_after_the_last_try_it_is_a_failure_of_the_link(issued, monkeypatch):
    client = ScriptedClient(issued, order=[GONE] * 9)
    result = await run(issued, client, monkeypatch)
    assert client.calls == ["order"] * 3
    assert (result.received, result.failure, result.answered) == (None, GONE, False)
    assert result.failure.culprit is Culprit.NETWORK


async def test_a_refusal_counts_when_it_comes_twice_and_is_nobodys_fault_as_it_is_not_signed(issued, monkeypatch):
    client = ScriptedClient(issued, order=[Refused(Reason.DATA_UNAVAILABLE, "later")] * 9)
    result = await run(issued, client, monkeypatch)
    assert client.calls == ["order"] * 2
    assert (result.failure.reason, result.answered) == (Reason.DATA_UNAVAILABLE, False)
    assert result.failure.culprit is Culprit.NETWORK


SPOILED = [
    Refused(Reason.BAD_SIGNATURE, "signature does not verify"),
    Refused(Reason.DIGEST_MISMATCH, "blob arrived as another"),
    ProtocolError("status 300"),
    ProtocolError("another", Reason.DIGEST_MISMATCH),
]


@pytest.mark.parametrize("step", ["order", "put", "wait", "get"])
@pytest.mark.parametrize("failure", SPOILED, ids=str)
async def test_what_was_changed_on_the_way_is_sent_once_again(issued, monkeypatch, step, failure):
    client = ScriptedClient(issued, lacks=[lacking(0), lacking(0), ()], **{step: [failure]})
    result = await run(issued, client, monkeypatch)
    assert result.received is not None


async def test_a_miner_that_takes_the_state_again_and_again_is_given_up(issued, monkeypatch):
    """Each cut comes after all was sent, and the miner owns to one byte more of it each time."""
    client = ScriptedClient(issued, lacks=[lacking(have) for have in (0, 1, 2, 3, 4)])

    async def put(blob, have):
        client.calls.append("put")
        client.bytes_sent += blob.ref.length
        raise CUT

    client.put_blob = put
    result = await run(issued, client, monkeypatch)
    assert (result.failure.reason, result.failure.culprit) == (Reason.TIMED_OUT, Culprit.NETWORK)
    assert client.calls.count("put") == 3


async def test_a_miner_that_answers_pending_at_once_is_asked_no_sooner(issued, monkeypatch):
    client = ScriptedClient(issued, first=[None] * 4)
    began = time.monotonic()
    result = await run(issued, client, monkeypatch, apart=0.05)
    assert result.received is not None
    assert time.monotonic() - began >= 0.2


async def test_a_request_that_names_a_blob_twice_is_refused(issued, monkeypatch):
    client = ScriptedClient(issued, lacks=[lacking(0) * 2])
    result = await run(issued, client, monkeypatch)
    assert (result.failure.reason, result.failure.culprit) == (Reason.BAD_MESSAGE, Culprit.NETWORK)
    assert "put" not in client.calls


async def test_a_changed_answer_to_the_same_blob_continues_its_transfer(issued, monkeypatch):
    good = contribution(issued, GRADIENT.ref)
    told = MINER.seal("contribution", msgspec.structs.replace(good, claimed_loss=1.0, seconds=9.0))
    client = ScriptedClient(issued, first=[told], get=[CUT])
    result = await run(issued, client, monkeypatch)
    assert result.received is not None
    assert client.calls.count("get") == 3  # a third of the body each: nothing twice


async def test_a_blob_that_no_order_names_is_not_sent(issued, monkeypatch):
    result = await run(issued, ScriptedClient(issued, lacks=[lacking(0, "f" * 64)]), monkeypatch)
    assert (result.failure.reason, result.failure.culprit) == (Reason.BAD_MESSAGE, Culprit.NETWORK)


@pytest.mark.parametrize(
    ("word", "reason"),
    [
        ("tired", Reason.COMPUTE_FAILED),
        ("wrong_state", Reason.WRONG_STATE),
        ("busy", Reason.COMPUTE_FAILED),
        ("unreachable", Reason.COMPUTE_FAILED),
    ],
)
async def test_a_signed_failure_keeps_its_reason_and_is_the_miners_fault(issued, monkeypatch, word, reason):
    result = await run(issued, ScriptedClient(issued, signed_failure(issued, word)), monkeypatch)
    assert (result.failure.reason, result.failure.detail) == (reason, "the miner says: no text")
    assert result.failure.culprit is Culprit.MINER
    assert not result.answered


@pytest.mark.parametrize(
    ("word", "culprit"),
    [
        ("cancelled", Culprit.VALIDATOR),
        ("late", Culprit.NETWORK),
        ("timed_out", Culprit.NETWORK),
        ("data_unavailable", Culprit.NETWORK),
    ],
)
async def test_an_order_that_was_called_off_is_sent_again_and_never_the_miners_fault(
    issued, monkeypatch, word, culprit
):
    failure = signed_failure(issued, word)
    assert (await run(issued, ScriptedClient(issued, first=[failure]), monkeypatch)).received is not None
    result = await run(issued, ScriptedClient(issued, failure), monkeypatch)
    assert (result.failure.reason, result.failure.culprit) == (Reason(word), culprit)


@pytest.mark.parametrize("kind", ["failure", "contribution"])
async def test_an_old_answer_that_somebody_sends_again_is_not_the_miners_fault(issued, monkeypatch, kind):
    old = issue(round=2)
    answer = (
        MINER.seal(kind, contribution(old, GRADIENT.ref)) if kind == "contribution" else signed_failure(old, "late")
    )
    result = await run(issued, ScriptedClient(issued, answer), monkeypatch)
    assert (result.failure.reason, result.failure.culprit) == (Reason.WRONG_ORDER, Culprit.NETWORK)


@pytest.mark.parametrize("signer", [OTHER, MINER])
async def test_an_answer_that_the_miner_did_not_sign_for_this_order_is_refused_unfetched(issued, monkeypatch, signer):
    other = contribution(issued, GRADIENT.ref, round=0, sender=signer.hotkey)
    client = ScriptedClient(issued, signer.seal("contribution", other))
    result = await run(issued, client, monkeypatch)
    assert "get" not in client.calls
    assert not result.answered
    assert result.failure.culprit is Culprit.NETWORK
    assert result.failure.reason is (Reason.WRONG_ORDER if signer is MINER else Reason.BAD_SIGNATURE)


async def test_a_body_that_arrives_corrupt_each_time_is_the_networks_fault(issued, monkeypatch):
    client = ScriptedClient(issued, none=[ProtocolError("another", Reason.DIGEST_MISMATCH)] * 9)
    client.get_blob = lambda _: client.nothing()
    result = await run(issued, client, monkeypatch)
    assert (result.failure.reason, result.answered) == (Reason.DIGEST_MISMATCH, False)
    assert result.failure.culprit is Culprit.NETWORK


LOST = [
    (GONE, True),
    (Refused(Reason.WRONG_RECEIVER, "request is for another"), True),
    (Refused(Reason.COMPUTE_FAILED), False),
    (CUT, False),
]


@pytest.mark.parametrize(("failure", "expected"), LOST)
async def test_a_miner_that_is_gone_or_another_is_reported_lost(issued, monkeypatch, failure, expected):
    lost = []
    result = await run(issued, ScriptedClient(issued, order=[failure] * 9), monkeypatch, lost=lost.append)
    assert lost == ([str(result.failure)] if expected else [])


async def test_a_miner_that_is_gone_before_its_gradient_has_arrived_is_reported_lost(issued, monkeypatch):
    lost, client = [], ScriptedClient(issued, order=[None, *[GONE] * 9], get=[GONE])
    result = await run(issued, client, monkeypatch, lost=lost.append)
    assert (result.failure.reason, lost) == (GONE.reason, [str(GONE)])


async def test_an_answer_that_names_another_receiver_is_no_sign_of_loss(issued, monkeypatch):
    lost, other = [], contribution(issued, GRADIENT.ref, receiver=OTHER.hotkey)
    client = ScriptedClient(issued, MINER.seal("contribution", other))
    result = await run(issued, client, monkeypatch, lost=lost.append)
    assert (result.failure.reason, result.answered, lost) == (Reason.WRONG_RECEIVER, True, [])


async def test_local_training_that_diverges_is_not_the_miners_fault(monkeypatch):
    issued = issue(strategy="streaming", ext={"stream": REQUEST})
    result = await run(issued, ScriptedClient(issued, signed_failure(issued, "non_finite")), monkeypatch)
    assert (result.failure.reason, result.failure.culprit) == (Reason.NON_FINITE, Culprit.NETWORK)
