"""Two validators with a real etcd: the leader dies for good or is cut off. A benchmark runs this, too."""

import asyncio
import random
import re
import shutil
import time
from contextlib import AsyncExitStack, asynccontextmanager, closing

from benchmarks.chaos.etcd import start_etcd
from benchmarks.chaos.faults import LINK
from benchmarks.chaos.relay import Relay
from fedgpt2.config import PeerLimits, Wallet
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.axon_client import open_session
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.identity.wallet import open_hotkey
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.ledger.receipt_file import read_receipts
from fedgpt2.system.free_ports import free_ports
from fedgpt2.system.launch.process_group import ProcessGroup
from fedgpt2.validator.followers.takeover.election import in_step
from fedgpt2.validator.followers.takeover.peers import Peers
from tests.support.waiting import TIMEOUT

from .federation import Federation, write_corpus
from .program import HERE, start_server

__all__ = ["Pair", "open_pair", "takeovers_alone"]

_ORDER_SECONDS = 0.4  # that each miner takes, so that the machine is mostly idle
_FAR = "127.0.0.2"  # where a validator finds the other one: behind relays


class Validator:
    """One of the two. It reaches etcd and the other one through relays."""

    def __init__(self, federation, name):
        self.name, self.folder, self.program = name, federation.folder / name, None
        self.signer = Signer(open_hotkey(Wallet(name, "default", str(federation.wallets)), create=True, notice=str))
        self.hotkey = self.signer.hotkey
        self.port, self.followers, self.reverse, self.etcd = free_ports(4)

    def ledger(self):
        return closing(Ledger(self.folder / "ledger.sqlite", reading=True))


class Pair:
    """Two validators, two miners that listen, and one that connects to both."""

    def __init__(self, federation, etcd_port, flags):
        self.federation, self._flags = federation, flags
        self.validators = [Validator(federation, name) for name in ("first", "second")]
        self.between = [Relay(port, port, host=_FAR) for v in self.validators for port in (v.port, v.followers)]
        self.to_etcd = {v: Relay(v.etcd, etcd_port) for v in self.validators if etcd_port}
        self.peers = None
        paced = ("--gradient.strategy", "plugin", "--gradient.plugin", "paced_plugin:paced")
        paths = f"{HERE}:{HERE.parents[1]}"
        how = {"environment": {"TOKENS_A_SECOND": str(64 / _ORDER_SECONDS), "PYTHONPATH": paths}}
        self.miners = [federation.miner(name, *paced, **how) for name in ("T1", "T2")]
        third = open_hotkey(Wallet("miners", "T3", str(federation.wallets)), create=True, notice=str).ss58_address
        self._axons = [*self.miners, third]
        both = ",".join(f"{each.hotkey}@127.0.0.1:{each.reverse}" for each in self.validators)
        flags = ["--wallet.name", "miners", "--wallet.hotkey", "T3", "--run.dir", federation.folder / "T3", *paced]
        self.miners.append(federation.start("T3", ["miner", *flags, "--validator", both, *federation.common()], **how))

    def start(self, validator):
        listed = [f"{v.hotkey}@{'127.0.0.1' if v is validator else _FAR}:{v.port}" for v in self.validators]
        flags = ["--takeover.validators", *listed, "--wallet.name", validator.name, "--checkpoint.every", "auto"]
        flags += ["--followers.port", validator.followers, "--followers.host", "127.0.0.1"]
        flags += ["--validator.port", validator.reverse, "--validator.host", "127.0.0.1"]
        flags += ["--takeover.etcd", f"http://127.0.0.1:{validator.etcd}"] if self.to_etcd else []
        validator.program = self.federation.validator(self._axons, *flags, *self._flags, rounds=0, run=validator.name)

    async def until(self, condition, what, seconds=TIMEOUT):
        end = time.monotonic() + seconds
        while not (value := condition()):
            running = [each.program for each in self.validators if each.program]
            told = "\n".join(each.told() for each in running)
            assert all(each.exit_code(0) is None for each in running), f"ended without {what}: {told}"
            assert time.monotonic() < end, f"no {what} within {seconds:g} s: {told}"
            await asyncio.sleep(0.05)
        return value

    def standing(self, validator):
        return self.peers.answering.get(validator.hotkey)

    def trains(self, validator, after_term):
        """Whether it has committed a round as the leader of a later term."""
        now = self.standing(validator)
        return now and now.leading and now.progress.term == now.mandate.term > after_term

    async def in_step(self):
        """Wait until one leads, and the other has followed it for two rounds; returns them in this order."""

        def found():
            for leader, follower in (self.validators, self.validators[::-1]):
                one, other = self.standing(leader), self.standing(follower)
                if self.trains(leader, 0) and other and not other.leading and other.progress.term == one.progress.term:
                    return in_step(other.progress, one.progress) and (leader, follower, other.progress.round)
            return None

        *_, first = await self.until(found, "a follower in step")
        return (await self.until(lambda: (now := found()) and now[2] >= first + 2 and now, "followed rounds"))[:2]

    async def kill_leader(self, pause):
        """Kill the leader after a `pause`, and delete its disk; returns what the takeover has cost."""
        leader, follower = await self.in_step()
        term = self.standing(leader).mandate.term
        await asyncio.sleep(pause)
        killed = time.monotonic()
        leader.program.kill()
        leader.program = None
        with leader.ledger() as ledger:
            committed = ledger.last_round()
        shutil.rmtree(leader.folder)
        await self.until(lambda: self.trains(follower, term), "a round of the successor")
        seconds = time.monotonic() - killed
        with follower.ledger() as ledger:
            first = min(record.round for record in ledger.records() if record.term > term)
        ordered = re.findall(
            rf"^round (\d+): \d+ sequences? from {leader.hotkey[:12]}", self.miners[0].out, re.MULTILINE
        )
        self.start(leader)
        begun = int(ordered[-1])
        return {"seconds": round(seconds, 1), "repeated": committed + 1 - first, "ordered_again": begun + 1 - first}

    async def cut_off_leader(self, pause):
        """Cut the leader off from etcd and its follower, but not from the miners, until the follower trains."""
        leader, follower = await self.in_step()
        term = self.standing(leader).mandate.term
        await asyncio.sleep(pause)
        async with AsyncExitStack() as partition:
            for relay in (*self.between, self.to_etcd[leader]):
                partition.enter_context(LINK["partition"](relay))
            await self.until(lambda: self.trains(follower, term), "a round of the successor")
            return {"leaders": sum(each.leading for each in self.peers.answering.values())}

    async def receipts(self):
        """End the validators, and compare the receipts of all miners with the ledger of the last leader."""
        leader, follower = await self.in_step()
        for each in (follower, leader):
            await asyncio.to_thread(each.program.interrupt, 60)
        with leader.ledger() as ledger:
            run_id, signed, records = ledger.meta("run_id"), ledger.statements, [*ledger.records()]
            heads = {record.round: signed.of(record.round).head for record in records}
        files = self.federation.folder.glob("T?/*/receipts.jsonl")
        held = [receipt for file in files for receipt in read_receipts(str(file), run_id)]
        owed = {miner.work_id: record.round for record in records for miner in record.miners}
        sent = {receipt.work_id for receipt in held}
        return {
            "rounds": len(records),
            "receipts": len(sent),
            "not_in_ledger": sum(owed.get(r.work_id) != r.round or heads[r.round] != r.ledger_head for r in held),
            # those of the last two rounds may wait for the next start
            "undelivered": sum(work not in sent and number < len(records) - 1 for work, number in owed.items()),
        }


@asynccontextmanager
async def open_pair(federation, *flags, etcd=True):
    """Start everything; `flags` are those of both validators."""
    async with AsyncExitStack() as stack:
        ports = free_ports(2)
        if etcd:
            start_etcd(stack.enter_context(ProcessGroup(federation.folder / "logs")), federation.folder / "etcd", ports)
        pair = Pair(federation, etcd and ports[0], flags)
        for relay in (*pair.between, *pair.to_etcd.values()):
            await relay.listen(True)
            stack.push_async_callback(relay.close)
        stack.callback(federation.close)
        addresses = {each.hotkey: Address("127.0.0.1", each.port, each.hotkey) for each in pair.validators}
        session = await stack.enter_async_context(open_session(PeerLimits()))
        pair.peers = Peers(session, pair.validators[0].signer, addresses, 10.0)
        stack.callback(asyncio.create_task(pair.peers.watch(0.1)).cancel)
        for validator in pair.validators:
            pair.start(validator)
        yield pair


async def takeovers(federation, kills, partitions, seed, *flags):
    """Kill the leader and cut it off so many times, each at a random instant of its rounds."""
    draw = random.Random(seed)  # noqa: S311
    async with open_pair(federation, *flags) as pair:
        killed = [await pair.kill_leader(draw.uniform(0, 4 * _ORDER_SECONDS)) for _ in range(kills)]
        cut = [await pair.cut_off_leader(draw.uniform(0, 4 * _ORDER_SECONDS)) for _ in range(partitions)]
        return {"kills": killed, "partitions": cut, **await pair.receipts()}


def takeovers_alone(folder, kills, partitions, seed):
    """The same outside pytest."""
    start_server()
    return asyncio.run(takeovers(Federation(folder, write_corpus(folder / "corpus.txt")), kills, partitions, seed))
