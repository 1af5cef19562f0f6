"""The record of a round: it reads back to the same bits, and refuses what no round can be."""

import msgspec
import pytest

from fedgpt2.config import Ranking
from fedgpt2.errors import ProtocolError, Reason
from fedgpt2.protocol.round_record import Evidence, Gain, Trace, decode_record, encode_record
from fedgpt2.protocol.tensors import write_header
from fedgpt2.training.codec import get
from fedgpt2.types import Hotkey
from tests.support.records import miner_record, round_record

NOTHING = Evidence(rule=Ranking())
A, B = miner_record("a", norm=0.1 + 0.2), miner_record("b", reason="late")


def trace(hotkey: str, share: float = 1.0) -> Trace:
    return Trace(hotkey=Hotkey(hotkey), layer=0, spans=4, span=8, share=share, trials=4.0, sigmas=9.0)


def test_a_record_reads_back_to_the_same_bits() -> None:
    record = round_record(3, [A, B], evidence=Evidence(rule=Ranking(), traces=(trace("a"),)))
    assert decode_record(encode_record(record)) == record
    assert (A.admitted, A.at_fault, B.admitted, B.at_fault) == (True, False, False, True)


@pytest.mark.parametrize(
    ("make", "why"),
    [
        (lambda: trace("a", float("inf")), "a: holds NaN or Inf"),
        (lambda: miner_record("a", norm=float("nan")), "a: holds NaN or Inf"),
        (lambda: round_record(1, [A, A]), "round 1 names a miner twice"),
        (
            lambda: round_record(1, [A], evidence=msgspec.structs.replace(NOTHING, traces=(trace("a"), trace("a")))),
            "round 1 audits a miner twice",
        ),
        (
            lambda: round_record(1, [A, B], evidence=msgspec.structs.replace(NOTHING, traces=(trace("b"),))),
            "round 1 measures a contribution that was not admitted",
        ),
        (
            lambda: decode_record(encode_record(round_record(1, [A])).replace(b'"discount":0.0', b'"discount":"much"')),
            "float",
        ),
    ],
)
def test_what_no_round_can_be_is_refused(make, why: str) -> None:
    with pytest.raises(ValueError, match=why):
        make()


def test_a_body_of_another_length_than_its_header_means() -> None:
    schema, fp32 = {"w": (2,)}, get("fp32", "gradient")
    with pytest.raises(ProtocolError) as refusal:
        fp32.open(write_header(schema, "F32")[8:], schema, 12)
    assert refusal.value.reason is Reason.WRONG_LENGTH


def test_a_miner_without_audited_work_is_only_told_why_it_gets_no_pay():
    assert miner_record("a", pay=0.5).pay_sentence is None
    assert "new" in miner_record("a", pay=0.0, unpaid="new").pay_sentence


def test_only_a_round_of_the_hosts_own_steps_is_direct():
    assert not round_record(1, [A]).is_direct
    assert not msgspec.structs.replace(round_record(1, [A, B]), kind="direct").is_direct


def test_retired_fields_are_kept_as_they_were_stored():
    body = encode_record(round_record(1, [A])).replace(b'"picks":[]', b'"picks":[],"revision":8,"audits":[{"trace":1}]')
    assert decode_record(body).evidence.audits == [{"trace": 1}]
    assert encode_record(decode_record(body)) == body


def test_the_speedup_of_a_group_allows_for_the_further_tokens_that_it_needs() -> None:
    record = round_record(1, [A], gain=Gain(throughput=3.0, token_factor=1.5))
    assert decode_record(encode_record(record)).gain.speedup == 2.0


def test_a_record_states_its_kind():
    record = msgspec.structs.replace(round_record(1, [A]), kind="direct")
    assert decode_record(encode_record(record)).is_direct
