"""What a miner's testimony shows: a receipt can prove a second record, and a late answer is no cheat."""

import pytest
from msgspec.structs import replace

from fedgpt2.errors import PeerError, Refused
from fedgpt2.miner.testimonies import Testimonies as Memory
from fedgpt2.protocol.digests import work_id
from fedgpt2.protocol.following import RoundStatement
from fedgpt2.protocol.messages import Order, decode
from fedgpt2.validator.followers.contradictions import is_plain, omission, other_receipt, two_records
from fedgpt2.validator.followers.signed_round import SignedRound, read_round

from .stage import SMALL, VALIDATORS, leader, settings

LEADER = VALIDATORS[0]


@pytest.mark.slow
async def test_what_counts_against_a_leader(tmp_path):
    async with leader(settings(tmp_path, **SMALL), miners=1) as lead:
        await lead.rounds(1)
        signed = read_round(
            lead.ctx.directory.ledger.statements.of(1).statement, LEADER.hotkey, lead.ctx.listener.folder
        )
    (exchange,), (miner,), (receipt,) = signed.details.exchanges, signed.record.miners, lead.miners[0].receipts
    memory, order, work = Memory(), decode(exchange.order.payload, Order), work_id(exchange.order.payload)
    memory.ordered(exchange.order, order)
    memory.answered(work, exchange.answer)
    memory.receipted(VALIDATORS[1].seal("receipt", replace(receipt, sender=VALIDATORS[1].hotkey)))
    ready = replace(memory.of(LEADER.hotkey, order.run_id, 1), seconds=2.0)
    memory.sent(work)
    sent = memory.of(LEADER.hotkey, order.run_id, 1)
    assert sent.receipt is None
    with pytest.raises(Refused):
        memory.of(VALIDATORS[1].hotkey, order.run_id, 1)

    def failed(reason, seconds):
        record = replace(
            signed.record,
            miners=(replace(miner, status="failed", reason=reason, seconds=seconds),),
            evidence=replace(signed.record.evidence, traces=(), effects={}),
        )
        details = replace(signed.details, exchanges=(replace(exchange, answer=None, received=False),))
        return SignedRound(signed.envelope, signed.statement, b"", details, record)

    assert omission(signed, sent) is None
    assert omission(failed("late", 3.0), ready) is None
    assert omission(failed("late", 60.0), replace(ready, answer=None)) is None
    assert not omission(failed("late", 60.0), ready).proof
    assert omission(failed("cancelled", 0.1), sent)
    assert not is_plain(failed("cancelled", 0.1), sent)
    assert is_plain(failed("digest_mismatch", 0.1), sent)

    def statement(**changes):
        return LEADER.seal("round", replace(decode(signed.envelope.payload, RoundStatement), **changes))

    other, given = {"ledger_head": "0" * 64}, LEADER.seal("receipt", receipt)
    for changes, proven in (({}, False), (other, True), (other | {"attempt": 1}, False), (other | {"term": 1}, False)):
        assert bool(two_records(signed.envelope, statement(**changes), LEADER.hotkey)) == proven
        assert bool(other_receipt(statement(**changes), exchange.order, given, LEADER.hotkey)) == proven
    with pytest.raises(PeerError):
        other_receipt(statement(**other), exchange.order, VALIDATORS[1].seal("receipt", receipt), LEADER.hotkey)
