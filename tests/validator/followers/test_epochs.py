"""Followers check the deals of shuffled epochs and lead them on."""

import pytest
from msgspec.structs import replace

import fedgpt2
from fedgpt2.protocol.deal import Deal, Deck, Range, joined
from fedgpt2.validator.followers.deal_check import check_deal
from tests.support.sum_conversations import write_conversations

from .stage import SMALL, VALIDATORS, follower, leader, ledger_of, settings

LONG = pytest.mark.slow(ci=False)


@pytest.fixture
def conversations(tmp_path):
    source = write_conversations(tmp_path / "chat.jsonl")
    return {"data.source": str(source), "model.preset": "1x1x8x32", "data.seq_len": 32}


@pytest.mark.slow
async def test_a_successor_goes_on_with_the_epoch_of_packed_conversations(tmp_path, conversations):
    async with leader(settings(tmp_path / "a", **SMALL | conversations)) as first:
        first.ctx.listener.ask_for_checkpoint(VALIDATORS[1].hotkey)
        await first.rounds(1)
        async with follower(settings(tmp_path / "b", **conversations), first.address) as second:
            await first.rounds(1, second)
            followed = await second.end()
    async with leader(followed.config, signer=VALIDATORS[1], term=1) as successor:
        await successor.rounds(1)

    assert followed.reports == []
    assert successor.ctx.corpus.manifest == first.ctx.corpus.manifest
    assert first.ctx.corpus.manifest.packed
    with ledger_of(tmp_path / "b") as ledger:
        dealt = [each for record in ledger.records() for ranges in record.deal.orders.values() for each in ranges]
    assert joined(dealt) == (Range(0, 0, 12),)


@pytest.mark.slow(ci=False)
async def test_a_leader_that_repeats_sequences_is_suspected_in_that_round(tmp_path):
    async with (
        leader(settings(tmp_path / "a", **SMALL)) as first,
        follower(settings(tmp_path / "b"), first.address) as second,
    ):
        await first.rounds(1, second)
        first.ctx.workload.deck = Deck()
        last = await first.rounds(2, second)
        reports = (await second.end()).reports
        endless = replace(last, deal=Deal({0: (Range(0, 0, 2**50),)}, Deck()))
        assert check_deal(endless, Deck(), first.ctx.corpus, first.ctx.directory.ledger)
    assert [(report.round, report.charge, report.proof) for report in reports] == [(2, "wrong_data", False)]
    assert fedgpt2.check_evidence(next((tmp_path / "b" / "evidence").iterdir())).result == "suspected"


@LONG
async def test_orders_with_other_sequences_than_the_record_states_are_proof(tmp_path, monkeypatch):
    async with (
        leader(settings(tmp_path / "a", **SMALL)) as first,
        follower(settings(tmp_path / "b"), first.address) as second,
    ):
        write = first.ctx.orders.write

        def other_sequences(deal, **arguments):
            return write(deal=replace(deal, orders=deal.orders | {0: (Range(0, 50, 52),)}), **arguments)

        monkeypatch.setattr(first.ctx.orders, "write", other_sequences)
        await first.rounds(1)
        await second.says("PROOF")
    checked = fedgpt2.check_evidence(next((tmp_path / "b" / "evidence").iterdir()))
    assert checked.result == "proven"
    assert "other sequences" in checked.detail
