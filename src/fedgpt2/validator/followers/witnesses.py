"""Ask other followers and miners what the leader has told them. It runs beside the rounds, and delays none of them.

Miners are reached only at the addresses that the operator or the chain names, never at those in the leader's records.
"""

import asyncio
import random
import time
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from fedgpt2.errors import PeerError, Reason
from fedgpt2.event_loop import off_loop
from fedgpt2.network.link.axon_address import Address
from fedgpt2.protocol.following import RoundStatement, Testimony
from fedgpt2.protocol.identity.signing import open_envelope
from fedgpt2.protocol.messages import Envelope
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.types import Hotkey
from fedgpt2.validator.followers.client import ValidatorClient
from fedgpt2.validator.followers.contradictions import is_plain, omission, other_receipt, two_records
from fedgpt2.validator.followers.reports import Reporter
from fedgpt2.validator.followers.signed_round import SignedRound

_UNLISTED = 8  # miners without an order in the record that are asked in a round, beside those that had one before
_RECEIPTS = 2  # miners that are asked for their receipt of the round before
_REST_SECONDS = 30.0  # before a miner is asked again that was unreachable, or does not testify
_QUIET_ROUNDS = 20  # after a suspicion, before the same miner raises another
_MOST_QUESTIONS = 256  # open at a time
_CLOSING_SECONDS = 10.0  # for the open questions at the end of the run


@dataclass
class _Miner:
    """A miner that may be asked."""

    client: ValidatorClient
    introduced: bool = False
    resting_until: float = 0.0
    missed: bool = False  # whether it said of its last order that the leader left it out
    quiet_until: int = 0  # a round
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)


class Witnesses:
    """The other followers and the miners of a run."""

    def __init__(
        self,
        ledger: Ledger,
        leader: str,
        connect: Callable[[Address], ValidatorClient],
        peers: Sequence[Address],
        reporter: Reporter,
        is_confirmed: Callable[[Hotkey], bool],
    ) -> None:
        """Begin without miners.

        `ledger`: the follower's own, with the statements that the leader has given it.
        `leader`: that validator's hotkey.
        `connect`: returns a client for an address.
        `peers`: the addresses of the other followers.
        `reporter`: gets what is found.
        `is_confirmed`: whether the follower's own audits show that a miner works.
        """
        self._ledger = ledger
        self._is_confirmed = is_confirmed
        self._leader = leader
        self._connect = connect
        self._peers = [connect(address) for address in peers]
        self._reporter = reporter
        self._miners: dict[Address, _Miner] = {}
        self._listed: set[str] = set()  # the miners of the last round
        self._questions: set[asyncio.Task[None]] = set()
        self._failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def know(self, addresses: Iterable[Address]) -> None:
        """Replace the addresses of the miners."""
        self._miners = {each: self._miners.get(each) or _Miner(self._connect(each)) for each in addresses}

    def ask(self, signed: SignedRound) -> None:
        """Begin to ask about a round that was just committed."""
        number, listed = signed.record.round, {str(miner.hotkey): miner for miner in signed.record.miners}
        admitted, missing, unlisted = list[_Miner](), list[_Miner](), list[_Miner]()
        for miner in self._miners.values():
            hotkey = str(miner.client.receiver)
            if hotkey in listed and listed[hotkey].admitted:
                admitted.append(miner)
                miner.missed = False
            else:
                (missing if hotkey in listed or hotkey in self._listed else unlisted).append(miner)
        self._listed = set(listed)
        for peer in self._peers:
            self._begin(self._ask_peer(peer, number))
        for miner in (*missing, *_some(unlisted, _UNLISTED)):
            self._begin(self._ask_miner(miner, signed))
        for miner in _some(admitted, _RECEIPTS):
            self._begin(self._ask_for_receipt(miner, signed.statement.run_id, number - 1))

    async def watch(self) -> None:
        """Raise the error if a question fails, as for a full disk; when cancelled, end all questions."""
        try:
            await self._failed
        finally:
            for task in self._questions:
                task.cancel()
            await asyncio.gather(*self._questions, return_exceptions=True)

    async def finish(self) -> None:
        """Wait a few seconds for the open questions."""
        if self._questions:
            await asyncio.wait(self._questions, timeout=_CLOSING_SECONDS)

    async def compare(self, envelope: Envelope) -> None:
        """Report the leader if this statement contradicts the one in the ledger; others' statements are ignored."""
        with suppress(PeerError):
            number = open_envelope(envelope, "round", RoundStatement, signer=self._leader).round
            ours = await self._statement(number)
            if ours and (finding := two_records(ours, envelope, self._leader)):
                await self._reporter.report(number, finding, [ours, envelope])

    def _begin(self, question: Coroutine[None, None, None]) -> None:
        if len(self._questions) >= _MOST_QUESTIONS:
            question.close()
            return
        task = asyncio.create_task(question)
        self._questions.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        """Forget a question. A witness that is away, or sends a forgery, has said nothing."""
        self._questions.discard(task)
        error = None if task.cancelled() else task.exception()
        if error and not isinstance(error, PeerError) and not self._failed.done():
            self._failed.set_exception(error)

    async def _statement(self, number: int) -> Envelope | None:
        return (await off_loop(self._ledger.statements.of, number)).statement

    async def _ask_peer(self, peer: ValidatorClient, number: int) -> None:
        if envelope := await peer.statement(number):
            await self.compare(envelope)

    async def _ask_miner(self, miner: _Miner, signed: SignedRound) -> None:
        number = signed.record.round
        if (heard := await self._testimony(miner, signed.statement.run_id, number)) is None:
            return
        envelope, testimony = heard
        finding = omission(signed, testimony) if self._is_credible(signed, testimony) else None
        again, miner.missed = miner.missed, finding is not None
        if finding and (again or is_plain(signed, testimony)) and number >= miner.quiet_until:
            miner.quiet_until = number + _QUIET_ROUNDS
            await self._reporter.report(number, finding, [signed.envelope, envelope], document=signed.document)

    def _is_credible(self, signed: SignedRound, testimony: Testimony) -> bool:
        """A miner whose body the leader calls malformed is believed only if this validator pays for its work."""
        refused = any(each.hotkey == testimony.sender and each.status == "refused" for each in signed.record.miners)
        return not refused or self._is_confirmed(Hotkey(testimony.sender))

    async def _ask_for_receipt(self, miner: _Miner, run_id: str, number: int) -> None:
        ours = await self._statement(number)
        heard = await self._testimony(miner, run_id, number) if ours else None
        if ours and heard and (receipt := heard[1].receipt):
            messages = [ours, heard[1].order, receipt]
            if finding := other_receipt(ours, heard[1].order, receipt, self._leader):
                await self._reporter.report(number, finding, messages)

    async def _testimony(self, miner: _Miner, run_id: str, number: int) -> tuple[Envelope, Testimony] | None:
        """Ask a miner about a round; None if it had no order, or cannot be asked now."""
        client, pinned = miner.client, miner.client.address.hotkey
        async with miner.turn:
            if time.monotonic() < miner.resting_until:
                return None
            try:
                if not miner.introduced:
                    info = await client.introduce()
                    miner.introduced = info.testifies and pinned in (None, info.hotkey)
                if miner.introduced:
                    return await client.testimony(self._leader, run_id, number)
            except PeerError as error:
                if error.reason is Reason.UNKNOWN_WORK:
                    return None
                miner.introduced = False
            client.receiver, miner.resting_until = pinned or client.receiver, time.monotonic() + _REST_SECONDS
        return None


def _some(miners: list[_Miner], count: int) -> list[_Miner]:
    return random.SystemRandom().sample(miners, min(count, len(miners)))
