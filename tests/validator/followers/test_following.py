"""A follower keeps the leader's weights and ledger, wherever it joins, and can lead the run on."""

import asyncio
import shutil
import sqlite3
import threading
from contextlib import AsyncExitStack, closing

import pytest
import torch
from msgspec.structs import replace

from fedgpt2.config import Followers, Limits
from fedgpt2.errors import CorpusError, Reason, Refused, RunDirectoryError, SetupError, UsageError
from fedgpt2.network.chain.neurons import Neuron
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.axon_client import open_session
from fedgpt2.protocol.following import FOLLOWER_PROTOCOL
from fedgpt2.run.ledger.receipt_file import compare, of_other_ledgers
from fedgpt2.validator.followers import client
from fedgpt2.validator.followers.program import leader_of
from fedgpt2.validator.followers.server import FollowerPort, named_validators, serving
from fedgpt2.validator.followers.shared_settings import settings_for
from fedgpt2.validator.ranking.replay import differences, replay

from .stage import MINERS, SMALL, VALIDATORS, follower, leader, ledger_of, models_of, settings

LONG = pytest.mark.slow(ci=False)
KINDS = [
    pytest.param({"codec.gradient": "int4", "codec.update": "int4"}, id="lan"),
    pytest.param({"codec.state": "int8", "optimizer.name": "adamw"}, id="int8", marks=LONG),
    pytest.param({"aggregation.gate": True, "optimizer.name": "muon_whitened"}, id="fp32", marks=LONG),
    pytest.param({"codec.state": "bf16", "codec.gradient": "bf16", "rounds": 9}, id="bf16", marks=LONG),
    pytest.param({"aggregation.rule": "nnm_median", "optimizer.name": "sgd"}, id="median", marks=LONG),
    pytest.param({"aggregation.rule": "bucketing_geometric_median", "codec.update": "int8"}, id="buckets", marks=LONG),
]


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
async def test_a_follower_that_joins_late_leads_on_from_the_same_state(tmp_path, kind):
    miners = 4 if "aggregation.rule" in kind else 2
    async with leader(settings(tmp_path / "a", **SMALL | kind), miners=miners) as first:
        await first.rounds(1)
        first.ctx.listener.ask_for_checkpoint(VALIDATORS[1].hotkey)
        await first.rounds(1)
        async with follower(settings(tmp_path / "b"), first.address) as second:
            last = await first.rounds(2, second)
            followed = await second.end()
    assert (followed.round, followed.reports) == (4, [])
    assert [record.round for record in second.seen.records] == [3, 4]
    assert models_of(tmp_path / "b") == models_of(tmp_path / "a")
    own = second.seen.records[-1].evidence
    assert own.effects.keys() == last.evidence.effects.keys()
    assert own.picks != last.evidence.picks
    with ledger_of(tmp_path / "b") as ledger:
        receipts = first.miners[0].receipts
        ledger.verify(receipts)
        assert (compare(ledger, receipts), of_other_ledgers(ledger, receipts)) == (0, len(receipts))
        assert not any(record.evidence.effects for record in list(ledger.records())[:2])
        assert not differences(list(ledger.records()), (record for _, record in replay(ledger.records())))

    async with leader(followed.config, signer=VALIDATORS[1], term=1, miners=miners) as successor:
        old, new = first.ctx.training, successor.ctx.training
        assert new.optimizer.steps == old.optimizer.steps
        for name, tensor in old.optimizer.tensors().items():
            torch.testing.assert_close(new.optimizer.tensors()[name], tensor)
        record = await successor.rounds(1)
    assert successor.ctx.directory.run_id == first.ctx.directory.run_id
    assert (record.round, record.term, record.parent) == (5, 1, last.model)
    assert [(each.hotkey, each.slot, each.status) for each in record.miners] == [
        (each.hotkey, each.slot, "admitted") for each in last.miners
    ]
    assert {receipt.round for receipt in successor.miners[0].receipts} <= {3, 4, 5}


@LONG
async def test_a_former_leader_that_is_ahead_follows_its_successor_and_no_lower_term(tmp_path):
    former = settings(tmp_path / "a", **SMALL, **{"checkpoint.every": 1, "followers.wait_seconds": 0})
    async with leader(former) as first:
        async with follower(settings(tmp_path / "b"), first.address) as second:
            await first.rounds(1, second)
            followed = await second.end()
        lost = await first.rounds(1)
    shutil.copytree(tmp_path / "a", tmp_path / "deposed")
    async with leader(followed.config, signer=VALIDATORS[1], term=1, miners=1) as successor:
        await successor.rounds(1)
        async with follower(former, successor.address, signer=VALIDATORS[0]) as third:
            await successor.rounds(1, third)
            assert (await third.end()).term == 1
    assert models_of(tmp_path / "a") == models_of(tmp_path / "b")
    assert lost.model not in models_of(tmp_path / "a")
    assert any("round 2" in line and "discarded" in line for line in third.seen.lines)

    async with (
        leader(settings(tmp_path / "deposed", **SMALL)) as deposed,
        follower(followed.config, deposed.address, joined=False) as unmoved,
    ):
        await unmoved.says("term 1 has begun")
    assert models_of(tmp_path / "a") == models_of(tmp_path / "b")

    async with leader(settings(tmp_path / "c", **SMALL), signer=VALIDATORS[2]) as other:
        with pytest.raises(RunDirectoryError, match="another run"):
            async with follower(former, other.address, signer=VALIDATORS[0]):
                pass


@pytest.mark.slow(ci=False)
async def test_a_follower_goes_back_with_a_leader_that_has_crashed_and_accuses_nobody(tmp_path):
    config = settings(tmp_path / "a", **SMALL, **{"checkpoint.every": 2})
    async with AsyncExitStack() as stack:
        async with leader(config) as first:
            second = await stack.enter_async_context(follower(settings(tmp_path / "b"), first.address))
            await first.rounds(3, second)
        async with leader(config, port=first.port.port, miners=1) as again:
            await second.says("following", 2)
            record = await again.rounds(1, second)
            await again.ctx.listener.finish()
        followed = await second.task
    assert (record.round, record.attempt) == (3, 1)
    assert (followed.over, followed.reports) == (True, [])
    assert models_of(tmp_path / "b") == models_of(tmp_path / "a")


@pytest.mark.slow
async def test_receipts_wait_for_a_follower_but_rounds_do_not(tmp_path):
    async with leader(settings(tmp_path / "a", **SMALL, **{"followers.wait_seconds": 600})) as first:
        publisher, receipts, slow = first.ctx.listener, first.miners[0].receipts, VALIDATORS[1].hotkey
        await publisher.acknowledge(slow, 0, "")
        await first.rounds(2)
        assert receipts == []
        await publisher.acknowledge(slow, 1, first.ctx.directory.ledger.statements.of(1).head)
        await first.rounds(1)
        assert [receipt.round for receipt in receipts] == [1]
        await publisher.acknowledge(slow, 3, "another history")
        await first.ctx.collector.close()
        assert [receipt.round for receipt in receipts] == [1, 2, 3]


@pytest.mark.slow
async def test_a_follower_has_a_round_before_the_leader_has_audited_it(tmp_path):
    async with (
        leader(settings(tmp_path / "a", **SMALL)) as first,
        follower(settings(tmp_path / "b"), first.address) as second,
    ):
        measure, may_audit = first.ctx.training.meter.measure, threading.Event()
        first.ctx.training.meter.measure = lambda measured: may_audit.wait() and measure(measured)
        leading = asyncio.create_task(first.rounds(1))
        try:
            await second.until(lambda: second.seen.records)
            assert first.ctx.directory.ledger.last_round() == 0
        finally:
            may_audit.set()
        record = await leading
    (followed,) = second.seen.records
    assert followed.model == record.model
    assert len(followed.evidence.traces) == len(record.evidence.traces) == 2


@pytest.mark.slow
async def test_the_receipts_of_a_published_round_bind_the_leaders_ledger(tmp_path):
    async with leader(settings(tmp_path / "a", **SMALL)) as first:
        await first.rounds(2)
        await first.ctx.collector.close()
        ledger, receipts = first.ctx.directory.ledger, first.miners[0].receipts
        ledger.verify(receipts)
        assert (len(receipts), compare(ledger, receipts), of_other_ledgers(ledger, receipts)) == (2, 0, 0)
        with pytest.raises(RunDirectoryError, match="another result"):
            compare(ledger, [replace(receipts[0], rating=1.0)])
        with closing(sqlite3.connect(tmp_path / "a" / "ledger.sqlite")) as db, db:
            db.execute("UPDATE published SET body = 'another record'")
        with pytest.raises(RunDirectoryError, match="rewritten"):
            ledger.verify(receipts)


@pytest.mark.slow
async def test_a_dead_follower_holds_receipts_only_for_a_while(tmp_path):
    async with leader(settings(tmp_path / "a", **SMALL, **{"followers.wait_seconds": 0.05})) as first:
        await first.ctx.listener.acknowledge(VALIDATORS[1].hotkey, 0, "")
        await first.rounds(1)
        while not first.miners[0].receipts:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await first.ctx.listener.finish()


@pytest.mark.slow
async def test_a_follower_is_told_what_it_lacks(tmp_path, words):
    async with leader(settings(tmp_path / "a", **SMALL)) as first:
        for source in ("refinedweb", str(words)):
            config = settings(tmp_path / "b", **{"data.source": source, "data.cache": str(tmp_path / "cache")})
            with pytest.raises(CorpusError, match="copy"):
                async with follower(config, first.address):
                    pass
        with pytest.raises(UsageError, match="own hotkey"):
            async with follower(config, first.address, signer=VALIDATORS[0]):
                pass
        async with follower(settings(tmp_path / "b"), first.address, signer=MINERS[0], joined=False) as stranger:
            await stranger.says(f"--followers.hotkeys {MINERS[0].hotkey}")
            await first.port.permit([Neuron(0, MINERS[0].hotkey, None, permit=True)])
            await stranger.says("following")


@pytest.mark.slow
@pytest.mark.parametrize("asked", [FOLLOWER_PROTOCOL + 1, "unknown-route"])
async def test_a_follower_with_another_protocol_waits_and_is_told_what_to_do(tmp_path, monkeypatch, asked):
    monkeypatch.setattr(client, "_PAUSES", (0.01,))
    monkeypatch.setattr(client, "FOLLOWER_PROTOCOL", asked)
    async with (
        leader(settings(tmp_path / "a", **SMALL)) as first,
        follower(settings(tmp_path / "b"), first.address, joined=False) as second,
    ):
        await second.says("install the same version")
        assert (await first.rounds(1)).deal
        monkeypatch.setattr(client, "FOLLOWER_PROTOCOL", FOLLOWER_PROTOCOL)
        await second.says("following")
    assert sum("same version" in line for line in second.seen.lines) == 1


@pytest.mark.parametrize("target", ["/v1/run?reads=streaming", f"/v1/run/{FOLLOWER_PROTOCOL + 1}"])
async def test_a_leader_refuses_another_protocol_and_says_so_once(target):
    lines = []
    port = FollowerPort(VALIDATORS[0], [VALIDATORS[1].hotkey], lines.append, encrypts=True)
    async with serving(port, Followers(host="127.0.0.1"), None, print), open_session(Limits()) as session:
        address = Address("127.0.0.1", port.port, VALIDATORS[0].hotkey)
        for _ in range(2):
            with pytest.raises(Refused, match="install the same version") as refusal:
                await client.ValidatorClient(session, VALIDATORS[1], address, Limits()).get(target)
    assert refusal.value.reason is Reason.UNSUPPORTED_VERSION
    assert lines == [refusal.value.detail]
    assert VALIDATORS[1].hotkey in lines[0]


async def test_the_leader_chooses_neither_code_nor_ranking_of_its_followers(tmp_path):
    rule = {"aggregation.rule": "fedgpt2.validator.aggregation.rules:Mean"}
    async with leader(settings(tmp_path / "a", **SMALL | rule | {"ranking.audits": 0})) as first:
        run = first.ctx.listener.stated
    with pytest.raises(UsageError, match=f"add --aggregation.rule {rule['aggregation.rule']}"):
        settings_for(run, settings(tmp_path / "b"))
    config = settings_for(run, settings(tmp_path / "b", **rule))
    assert (config.ranking.audits, config.optimizer) == (4, first.ctx.config.optimizer)
    with pytest.raises(SetupError, match=r"optimizer\.lr"):
        settings_for(replace(run, settings={"optimizer.lr": -1}), settings(tmp_path / "b"))


@pytest.mark.parametrize("text", ["8088", VALIDATORS[0].hotkey, "example.org:8088"])
def test_a_leader_needs_a_hotkey_and_an_address(tmp_path, text):
    with pytest.raises(UsageError, match="HOTKEY@HOST:PORT"):
        leader_of(settings(tmp_path, follow=text))


def test_followers_need_a_hotkey_and_a_port():
    with pytest.raises(UsageError, match=r"--followers\.port"):
        named_validators(Followers(hotkeys=(VALIDATORS[1].hotkey,)))
    with pytest.raises(UsageError, match="HOTKEY@"):
        named_validators(Followers(port=1, hotkeys=("8088",)))
