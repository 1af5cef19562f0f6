"""The record of a round: it reads back to the same bits, and refuses what no round can be."""

import msgspec
import pytest

from fedgpt2.config import Ranking
from fedgpt2.errors import ProtocolError, Reason
from fedgpt2.protocol.round_record import Audit, Evidence, Gain, Products, decode_record, encode_record
from fedgpt2.protocol.tensors import write_header
from fedgpt2.training.codec import get
from fedgpt2.types import Hotkey
from tests.support.records import miner_record, round_record

NOTHING = Evidence(rule=Ranking())
A, B = miner_record("a", norm=0.1 + 0.2), miner_record("b", reason="late")


def audit(hotkey: str, trace: float = 1.0) -> Audit:
    return Audit(hotkey=Hotkey(hotkey), windows=(0,), trace=trace)


def products(*miners: str, gradient: tuple[float, ...] = (1.0,)) -> Products:
    return Products(
        miners=tuple(map(Hotkey, miners)),
        baseline=(),
        gradient_norm=1.0,
        gradient=gradient,
        gradient_baseline=(),
        contributions_baseline=((),) * len(miners),
        baseline_gram=(),
    )


def test_a_record_reads_back_to_the_same_bits() -> None:
    record = round_record(3, [A, B], evidence=Evidence(rule=Ranking(), products=products("a"), audits=(audit("a"),)))
    assert decode_record(encode_record(record)) == record
    assert (A.admitted, A.at_fault, B.admitted, B.at_fault) == (True, False, False, True)


@pytest.mark.parametrize(
    ("make", "why"),
    [
        (lambda: products("a", gradient=(1.0, 2.0)), "have other shapes"),
        (lambda: products("a", "a", gradient=(1.0, 2.0)), "a miner has two contributions"),
        (lambda: products("a", gradient=(float("nan"),)), "inner products: holds NaN or Inf"),
        (lambda: audit("a", float("inf")), "a: holds NaN or Inf"),
        (lambda: miner_record("a", norm=float("nan")), "a: holds NaN or Inf"),
        (lambda: round_record(1, [A, A]), "round 1 names a miner twice"),
        (
            lambda: round_record(1, [A], evidence=msgspec.structs.replace(NOTHING, audits=(audit("a"), audit("a")))),
            "round 1 audits a miner twice",
        ),
        (
            lambda: round_record(1, [A, B], evidence=msgspec.structs.replace(NOTHING, audits=(audit("b"),))),
            "round 1 measures a contribution that was not admitted",
        ),
        (lambda: decode_record(encode_record(round_record(1, [A])).replace(b'"discount":0.0', b'"discount":"much"')), "float"),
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
    host = miner_record("a", detail="direct steps 1 to 4")
    assert round_record(1, [host]).is_direct
    assert not round_record(1, [A]).is_direct
    assert not round_record(1, [host, B]).is_direct


def test_the_speedup_of_a_group_allows_for_the_further_tokens_that_it_needs() -> None:
    record = round_record(1, [A], gain=Gain(throughput=3.0, token_factor=1.5))
    assert decode_record(encode_record(record)).gain.speedup == 2.0


def test_a_record_states_its_kind():
    record = msgspec.structs.replace(round_record(1, [A]), kind="direct")
    assert decode_record(encode_record(record)).is_direct
