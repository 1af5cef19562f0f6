"""A lease in a real etcd chooses the leader."""

import asyncio
import os
import signal

import pytest
import trustme
from etcd3gw.client import Etcd3Client

from benchmarks.chaos.etcd import start_etcd
from fedgpt2.config import Takeover
from fedgpt2.errors import SetupError
from fedgpt2.protocol.following import Mandate
from fedgpt2.system.free_ports import free_ports
from fedgpt2.system.launch.process_group import ProcessGroup
from fedgpt2.validator.followers.takeover.etcd import EtcdElection
from tests.support.waiting import TIMEOUT

from .conftest import at_round, until
from .test_promote import SHORT

pytestmark = pytest.mark.slow(ci=False)


@pytest.fixture
def processes(tmp_path):
    with ProcessGroup(tmp_path / "logs") as group:
        yield group


@pytest.fixture
def etcd(processes, tmp_path):
    return {"etcd": (start_etcd(processes, tmp_path / "etcd", free_ports(2)),), "lease": 2}


async def begin(config, first, *others):
    for node in (first, *others):
        node.start(config)
    await until(lambda: first.leads(1) and all(node.follows(first, 1) for node in others))


async def test_the_follower_with_the_most_rounds_takes_over(nodes, etcd):
    async with nodes(3, **etcd) as (config, a, b, c):
        await begin(config, a, b, c)
        await at_round(5, 1, a, c)
        await at_round(4, 1, b)
        await a.die()
        await until(lambda: c.leads(2) and b.follows(c, 2))
        a.start(config, (1, 5))
        await until(lambda: a.follows(c, 2))
        await b.promote(force=True)
        await until(lambda: b.leads(3) and c.follows(b, 3))


async def test_a_follower_that_is_behind_waits_for_the_leader_to_return(nodes, etcd):
    async with nodes(2, **etcd) as (config, a, b):
        await begin(config, a, b)
        await at_round(9, 1, a)
        await at_round(2, 1, b)
        await a.end()
        await until(lambda: b.says("may have trained beyond round 2"))
        a.start(config, (1, 9))
        await until(lambda: a.leads(2) and b.follows(a, 2))
        b.election.patience = 0.5
        await a.end()
        await until(lambda: b.leads(3))


async def test_nobody_leads_while_etcd_is_silent(nodes, etcd, processes):
    async with nodes(2, **etcd) as (config, a, b):
        await begin(config, a, b)
        await at_round(5, 1, a)
        await at_round(4, 1, b)
        os.kill(processes.pid("etcd"), signal.SIGSTOP)
        await until(lambda: a.role is None and a.says("no answer"))
        assert not b.candidate.leading
        os.kill(processes.pid("etcd"), signal.SIGCONT)
        await until(
            lambda: any(one.candidate.leading and other.role and other.role.leader for one, other in ((a, b), (b, a)))
        )


async def test_a_leader_gives_way_only_to_a_follower_in_step(nodes, etcd):
    async with nodes(2, **etcd) as (config, a, b):
        await begin(config, a, b)
        await at_round(1, 1, b)
        await at_round(5, 1, a)
        a.candidate.give_way("no miner answers")
        assert a.candidate.leading
        await at_round(5, 1, a, b)
        a.candidate.give_way("no miner answers")
        await until(lambda: b.leads(2) and a.follows(b, 2))


async def test_one_of_two_claims_wins_and_a_dead_member_is_passed_over(nodes, etcd):
    dead = f"http://127.0.0.1:{free_ports(1)[0]}"
    async with nodes(1, etcd=(dead, *etcd["etcd"]), lease=2) as (config, a):
        a.start(config)
        await until(lambda: a.leads(1))
    first, second = (EtcdElection(Takeover(**etcd)) for _ in range(2))
    assert await first.read() == await second.read() == Mandate(1, a.hotkey)
    assert [await first.claim(Mandate(2, "x")), await second.claim(Mandate(2, "y"))] == [True, False]
    async with nodes(1, **etcd) as (config, a):
        a.start(config)
        await until(lambda: a.says("another --takeover.name"))
        await a.end()
        a.start(Takeover(config.validators, name="other", **etcd), **SHORT)
        await until(lambda: a.role and not a.role.leader)


async def test_certificates(nodes, processes, tmp_path):
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.crt")
    certificate = authority.issue_cert("127.0.0.1")
    certificate.private_key_pem.write_to_path(tmp_path / "tls.key")
    certificate.cert_chain_pems[0].write_to_path(tmp_path / "tls.crt")
    files = {"cert": "tls.crt", "key": "tls.key", "trusted-ca": "ca.crt"}
    flags = [f"--{flag}-file={tmp_path / name}" for flag, name in files.items()]
    address = start_etcd(processes, tmp_path / "etcd", free_ports(2), "--client-cert-auth", *flags, scheme="https")
    async with nodes(1, etcd=(address,), etcd_tls=str(tmp_path)) as (config, a):
        a.start(config)
        await until(lambda: a.leads(1))
        await a.end()
        a.start(Takeover(config.validators, (address,)))
        await until(lambda: a.says("certificate"))


async def wait_for_refusal(address):
    """Repeat the check of the start until etcd, which may still be starting, fails it."""
    async with asyncio.timeout(TIMEOUT):
        while True:
            await EtcdElection(Takeover(etcd=(address,))).check()
            await asyncio.sleep(0.05)


async def test_an_etcd_without_its_gateway_is_refused(processes, tmp_path):
    address = start_etcd(processes, tmp_path / "etcd", free_ports(2), "--enable-grpc-gateway=false")
    with pytest.raises(SetupError, match="no JSON gateway"):
        await wait_for_refusal(address)


async def test_an_etcd_with_users_is_refused(nodes, etcd):
    (address,) = etcd["etcd"]
    async with nodes(1, **etcd) as (config, a):
        await begin(config, a)
    admin = Etcd3Client("127.0.0.1", int(address.rpartition(":")[2]), api_path="/v3/")
    with admin.session:
        admin.session.trust_env = False
        admin.post(admin.get_url("auth/user/add"), json={"name": "root", "password": "of this test"})
        admin.post(admin.get_url("auth/user/grant"), json={"user": "root", "role": "root"})
        admin.post(admin.get_url("auth/enable"), json={})
    with pytest.raises(SetupError, match="has users"):
        await wait_for_refusal(address)
