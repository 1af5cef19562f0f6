"""Validators that only choose their leader, over real sockets; the tests say how many rounds each has."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from bittensor_core import Keypair

from fedgpt2.config import PeerLimits, Takeover, Wallet
from fedgpt2.event_loop import Stop
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.axon_client import open_session
from fedgpt2.protocol.following import Progress
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.system.free_ports import free_ports
from fedgpt2.validator.followers.takeover.candidate import election_for, group_of, open_candidate, play_roles
from fedgpt2.validator.followers.takeover.peers import ValidatorClient
from tests.support.waiting import TIMEOUT


async def until(condition, seconds=TIMEOUT):
    async with asyncio.timeout(seconds):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


class Node:
    """One of the validators. `role` is the one that it plays now."""

    def __init__(self, name, port, folder):
        self.signer = Signer(Keypair.create_from_uri(f"//{name}"))
        self.hotkey, self.port, self.folder = self.signer.hotkey, port, folder / name
        self.role = self.candidate = self.task = None
        self.said = []

    def start(self, config, progress=(0, 0), subnet=None, lease=None):
        group = group_of(config, self.hotkey, 0, Wallet())
        self.group = group._replace(lease=lease or group.lease)
        self.election = election_for(config, group, self.signer, subnet)
        self.stop, self.candidate = Stop(), None
        self.task = asyncio.create_task(self._run(Progress(*progress)))

    async def _run(self, progress):
        where = {"host": "127.0.0.1", "folder": self.folder, "progress": progress, "say": self.said.append}
        async with open_candidate(self.group, self.election, self.signer, **where) as self.candidate:
            await play_roles(self.candidate, self._play, self.stop)

    async def _play(self, role, ended):
        self.role = role
        await ended.wait()
        self.role = None
        return False

    async def end(self):
        self.stop.set()
        await self.task

    async def die(self):
        """End without giving up the lease."""
        self.election.release = lambda: asyncio.sleep(0)
        await self.end()

    def leads(self, term):
        return self.role == (term, None)

    def follows(self, other, term):
        return self.role == (term, Address("127.0.0.1", other.port + 1, other.hotkey))

    def says(self, text):
        return any(text in line for line in self.said)

    async def promote(self, *, term=0, force=False, signer=None):
        async with open_session(PeerLimits()) as session:
            address = Address("127.0.0.1", self.port, self.hotkey)
            return await ValidatorClient(session, signer or self.signer, address, PeerLimits()).promote(
                term, force=force
            )


@pytest.fixture
def nodes(tmp_path):
    """`async with nodes(3) as (config, a, b, c)`: none is started; all are ended afterwards."""

    @asynccontextmanager
    async def make(count, **settings):
        made = [Node(name, port, tmp_path) for name, port in zip("ABC", free_ports(count), strict=False)]
        try:
            yield Takeover(tuple(f"{node.hotkey}@127.0.0.1:{node.port}" for node in made), **settings), *made
        finally:
            await asyncio.gather(*(node.end() for node in made if node.task))

    return make


async def at_round(number, term, *nodes):
    """Give the validators this round, and wait until each knows that of the others."""
    for node in nodes:
        node.candidate.progress = Progress(term, number)
    await asyncio.gather(*(node.candidate._peers.ask() for node in nodes))
