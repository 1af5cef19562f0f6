"""Followers check the deals of shuffled epochs and lead them on; those of earlier releases get rounds without."""

import asyncio

import pytest
from msgspec.structs import replace

import fedgpt2
from fedgpt2.data.manifest import read_manifest
from fedgpt2.protocol.deal import Deal, Deck, Range, joined
from fedgpt2.validator.followers import client
from fedgpt2.validator.followers.following import check_deal
from fedgpt2.validator.followers.versions import keeping_epochs
from fedgpt2.validator.leading import Leading
from tests.support.sum_conversations import write_conversations

from .stage import SMALL, VALIDATORS, follower, leader, ledger_of, models_of, settings

LONG = pytest.mark.slow(ci=False)


@pytest.fixture
def released(monkeypatch):
    """Followers announce what those of release 38efb05 do."""
    monkeypatch.setattr(client, "_READS", "reads=streaming")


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

    own = read_manifest(tmp_path / "b")
    assert own.shuffled
    assert keeping_epochs(own.released(), own) == own
    assert keeping_epochs(own, own.released()) == own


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


@pytest.mark.slow
async def test_a_released_follower_that_comes_during_a_round_never_gets_a_deal(tmp_path, monkeypatch, released):
    ordered = asyncio.Event()
    has_joined = asyncio.Event()
    admit = Leading.admit

    async def admit_later(role, received):
        ordered.set()
        await has_joined.wait()
        return await admit(role, received)

    monkeypatch.setattr(Leading, "admit", admit_later)
    async with leader(settings(tmp_path / "a", **SMALL)) as first:
        running = asyncio.create_task(first.rounds(1))
        await ordered.wait()
        async with follower(settings(tmp_path / "b"), first.address) as second:
            has_joined.set()
            assert (await running).deal
            await second.says("following", 2)
            await first.rounds(1, second)
            assert (await second.end()).reports == []
    assert first.ctx.listener.stated.manifest.digest == first.ctx.corpus.released.digest()
    assert sum("lacks shuffled epochs" in line for line in first.seen.lines) == 1
    assert models_of(tmp_path / "b") == models_of(tmp_path / "a")
    with ledger_of(tmp_path / "b") as ledger:
        assert not any(record.deal for record in ledger.records())


@LONG
async def test_a_released_follower_does_not_change_a_run_with_masks(tmp_path, conversations, released):
    async with (
        leader(settings(tmp_path / "a", **SMALL | conversations)) as first,
        follower(settings(tmp_path / "b", **conversations), first.address, joined=False) as second,
    ):
        await second.says("lacks data scheme 4")
        assert (await first.rounds(1)).deal
