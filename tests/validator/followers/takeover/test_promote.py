"""Without etcd or a chain, the operator chooses the leader."""

import shutil

import pytest

from fedgpt2.config import Takeover, Wallet
from fedgpt2.errors import Reason, Refused, RunDirectoryError, UsageError
from fedgpt2.validator.followers.takeover.candidate import election_for, group_of

from .conftest import Node, at_round, until

pytestmark = pytest.mark.usefixtures("virtual_clock")

SHORT = {"lease": 0.4}


async def begin(config, first, *others):
    for node in (first, *others):
        node.start(config, **SHORT)
    await until(lambda: first.leads(1) and all(node.follows(first, 1) for node in others))


async def test_a_promoted_follower_leads_and_the_old_leader_follows_when_it_returns(nodes):
    async with nodes(2) as (config, a, b):
        await begin(config, a, b)
        await at_round(5, 1, a, b)
        await a.end()
        a.start(config, (1, 5), **SHORT)
        await until(lambda: a.leads(1))  # a restart needs no command
        await a.end()
        await until(lambda: b.says(f"fedgpt2 promote --validator {b.port}"))
        assert not b.leads(2)
        assert (await b.promote()).mandate.term == 2
        assert (await b.promote()).mandate.term == 2
        a.start(config, (1, 5), **SHORT)
        await until(lambda: b.leads(2) and a.follows(b, 2))
        await a.promote(term=7)
        await until(lambda: a.leads(7) and b.follows(a, 7))


async def test_a_follower_that_is_behind_needs_force(nodes):
    async with nodes(3) as (config, a, b, c):
        await begin(config, a, b, c)
        await at_round(2, 1, c)
        await at_round(5, 1, a, b)
        await a.end()
        with pytest.raises(Refused, match=r"has round 5.*--force"):
            await c.promote()
        await c.promote(force=True)
        await until(lambda: c.leads(2) and b.follows(c, 2))


async def test_only_its_own_hotkey_promotes_a_validator(nodes):
    async with nodes(2) as (config, a, b):
        await begin(config, a, b)
        with pytest.raises(Refused) as caught:
            await b.promote(signer=a.signer)
        assert caught.value.reason is Reason.UNKNOWN_CALLER


async def test_a_leader_that_has_lost_its_disk_begins_no_new_run(nodes):
    async with nodes(2) as (config, a, b):
        await begin(config, a, b)
        await a.end()
        await b.end()
        shutil.rmtree(a.folder)
        a.said.clear()
        a.start(config, **SHORT)
        await until(lambda: a.says("may have the run"))
        assert a.role is None
        b.start(config, (1, 5), **SHORT)
        await until(lambda: b.leads(2) and a.follows(b, 2))


async def test_two_that_were_promoted_to_the_same_term_end_with_one_leader(nodes):
    async with nodes(2) as (config, a, b):
        for node in (a, b):  # each while the other is away
            node.start(config, (1, 5), **SHORT)
            await until(lambda node=node: node.candidate)
            assert (await node.promote()).mandate.term == 2
            await node.end()
        for node in (a, b):
            node.start(config, (2, 6), **SHORT)
        await until(lambda: a.leads(3) and b.follows(a, 3))


async def test_a_damaged_file_of_the_term_can_be_removed(nodes):
    async with nodes(1) as (config, a):
        a.folder.mkdir()
        (a.folder / "term.json").write_bytes(b"\xff{")
        a.start(config, (3, 5), **SHORT)
        with pytest.raises(RunDirectoryError, match="remove it"):
            await a.task
        (a.folder / "term.json").unlink()
        a.start(config, (3, 5), **SHORT)
        await until(lambda: a.leads(4))


@pytest.mark.parametrize(
    ("validators", "settings", "cause"),
    [
        ("127.0.0.1:1", {}, "HOTKEY@HOST:PORT"),
        ("{a}", {}, "HOTKEY@HOST:PORT"),
        ("{b}@x:1", {}, "lacks this validator"),
        ("{a}@x:1 {a}@y:1", {}, "twice"),
        ("{a}@x:1 {b}@x:1", {}, "twice"),
        ("{a}@x:65535", {}, "--followers.port"),
        ("{a}@x:1", {"name": "a/b"}, "--takeover.name"),
        ("{a}@x:1", {"etcd": ("127.0.0.1:2379",)}, "not http://HOST:PORT"),
        ("{a}@x:1", {"etcd": ("http://127.0.0.1:x",)}, "not http://HOST:PORT"),
        ("{a}@x:1", {"etcd": ("https://127.0.0.1",), "etcd_tls": "missing"}, "needs ca.crt"),
    ],
)
def test_wrong_settings(tmp_path, validators, settings, cause):
    a, b = Node("A", 1, tmp_path), Node("B", 2, tmp_path)
    config = Takeover(tuple(validators.format(a=a.hotkey, b=b.hotkey).split()), **settings)
    with pytest.raises(UsageError, match=cause):
        election_for(config, group_of(config, a.hotkey, 0, Wallet()), a.signer, None)
