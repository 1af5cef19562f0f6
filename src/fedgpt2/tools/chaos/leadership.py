"""Find out which validator of a federation leads, and how far the run is."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing

import bittensor_core as core

from fedgpt2.config import PeerLimits
from fedgpt2.network.link.client import open_session
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.reporting.ledger.ledger import Ledger
from fedgpt2.tools.chaos.federation import Federation, Member
from fedgpt2.validator.followers.takeover.peers import Peers
from fedgpt2.validator.followers.takeover.rules import in_step

__all__ = ["Leadership", "watch_leadership"]

_PAUSE = 0.2  # seconds between two requests to a validator


class Leadership:
    """What the validators say about themselves. Without followers, the only validator leads."""

    def __init__(self, federation: Federation, peers: Peers) -> None:
        self.leader = federation.validators[0]  # the last one that has led
        self._term = 0
        self._peers = peers
        hotkeys = (str(address.hotkey) for address in federation.addresses)
        self._members = dict(zip(hotkeys, federation.validators, strict=False))

    def look(self) -> tuple[Member, int]:
        """Return the last leader and its term."""
        for hotkey, standing in self._peers.answering.items():
            if standing.leading and standing.mandate.term > self._term:
                self.leader, self._term = self._members[hotkey], standing.mandate.term
        return self.leader, self._term

    def in_step(self) -> bool:
        """Whether one validator leads, and all others lack at most its last round."""
        standings = self._peers.answering.values()
        leaders = [each.progress for each in standings if each.leading]
        return len(standings) == len(self._members) and all(
            len(leaders) == 1 and each.progress.round and in_step(each.progress, leaders[0]) for each in standings
        )

    def committed(self) -> int:
        """Return the number of the last round that the leader has committed; 0 if that is unknown."""
        if self._members and not self.leader.ended():
            said = (each for hotkey, each in self._peers.answering.items() if self._members[hotkey] is self.leader)
            return next((each.progress.round for each in said), 0)
        with closing(Ledger(self.leader.run_dir / "ledger.sqlite", reading=True)) as ledger:
            return ledger.last_round()


@asynccontextmanager
async def watch_leadership(federation: Federation, lease: float) -> AsyncIterator[Leadership]:
    """Ask the validators again and again, for as long as the context lasts."""
    addresses = {str(address.hotkey): address for address in federation.addresses}
    async with open_session(PeerLimits()) as session:
        peers = Peers(session, Signer(core.Keypair.create_from_uri("//chaos")), addresses, lease)  # it signs nothing
        watching = asyncio.create_task(peers.watch(_PAUSE))
        try:
            yield Leadership(federation, peers)
        finally:
            watching.cancel()
