"""Ask others what the leader has told them. It runs beside the rounds; one that does not answer delays nothing."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from fedgpt2.errors import PeerError
from fedgpt2.event_loop import off_loop
from fedgpt2.identity.signing import open_envelope
from fedgpt2.ledger.ledger import Ledger
from fedgpt2.protocol.following import RoundStatement
from fedgpt2.protocol.messages import Envelope
from fedgpt2.validator.follow.client import ValidatorClient
from fedgpt2.validator.follow.contradictions import two_records
from fedgpt2.validator.follow.reports import Reporter
from fedgpt2.validator.follow.signed_round import SignedRound

__all__ = ["Witnesses"]


class Witnesses:
    """The other followers of a run."""

    def __init__(self, leader: str, ledger: Ledger, peers: Sequence[ValidatorClient], reporter: Reporter) -> None:
        self._leader = leader
        self._ledger = ledger
        self._peers = peers
        self._reporter = reporter
        self._rounds: asyncio.Queue[SignedRound] = asyncio.Queue(4)

    def ask(self, signed: SignedRound) -> None:
        """Ask about a round that was committed, unless too many wait."""
        with suppress(asyncio.QueueFull):
            self._rounds.put_nowait(signed)

    async def keep_asking(self) -> None:
        """Ask until cancelled."""
        while True:
            signed = await self._rounds.get()
            await asyncio.gather(*(self._ask_peer(peer, signed.record.round) for peer in self._peers))
            self._rounds.task_done()

    async def finish(self) -> None:
        """Wait for the answers about all rounds so far."""
        await self._rounds.join()

    async def compare(self, envelope: Envelope) -> None:
        """Report the leader if this statement contradicts the one in the ledger; others' statements are ignored."""
        with suppress(PeerError):
            number = open_envelope(envelope, "round", RoundStatement, signer=self._leader).round
            ours = (await off_loop(self._ledger.statements.of, number)).statement
            if ours and (finding := two_records(ours, envelope, self._leader)):
                await self._reporter.report(number, finding, [ours, envelope])

    async def _ask_peer(self, peer: ValidatorClient, number: int) -> None:
        with suppress(PeerError):
            if envelope := await peer.statement(number):
                await self.compare(envelope)
