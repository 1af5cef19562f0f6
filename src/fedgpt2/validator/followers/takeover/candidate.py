"""One validator's part in choosing the leader: it watches the election and the others, and claims a vacant term.

`open_candidate` sets it up, and `play_roles` then lets the process lead and follow in turn, as the election decides.
The last term that it has won is in the file term.json of its run directory.
"""

import asyncio
import math
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from fedgpt2.config import PeerLimits, Takeover, Wallet
from fedgpt2.errors import Reason, Refused, RunDirectoryError, UsageError
from fedgpt2.event_loop import Stop, Stopped, off_loop, until_stopped
from fedgpt2.network.chain.subnet import Subnet
from fedgpt2.network.link.axon_address import Address, parse
from fedgpt2.network.link.axon_client import open_session
from fedgpt2.network.link.http_server import Server
from fedgpt2.protocol.following import Mandate, Progress, Standing
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.identity.wallet import wallet_flags
from fedgpt2.protocol.leadership import MOST_VALIDATORS
from fedgpt2.system.storage.files import disk_errors, write_durably
from fedgpt2.terminal import shell_command
from fedgpt2.validator.followers.takeover.chain import ChainElection
from fedgpt2.validator.followers.takeover.election import (
    Election,
    ElectionError,
    View,
    ahead,
    in_step,
    why_wait,
)
from fedgpt2.validator.followers.takeover.etcd import EtcdElection
from fedgpt2.validator.followers.takeover.peers import Peers, application

_FILE = "term.json"
_LOOKS = 20  # at the election and at each other validator, during one lease
_IN_TOUCH = 2  # leases; an answer of the leader that is older at the vacancy does not tell how far it came
_REST = 2  # leases for which a leader that has given way claims no term
_FLAG = "--takeover.validators"
_TICK = 0.05  # seconds between two checks whether the role has changed


class Group(NamedTuple):
    """The validators of a run, by hotkey, in the order of the settings; `me` is this one."""

    me: str
    validators: Mapping[str, Address]
    lease: float  # seconds
    followers_port: int  # of this validator
    wallet: Wallet = Wallet()  # of this validator


class Role(NamedTuple):
    """What a validator has to do in a term: follow the `leader` at this address, or lead if that is None."""

    term: int
    leader: Address | None = None


class Candidate:
    """Knows at each moment whether this validator leads or follows. Use it on the event loop only."""

    def __init__(
        self, group: Group, election: Election, peers: Peers, folder: Path, say: Callable[[str], None]
    ) -> None:
        """`folder`: the run directory. Blocking. Raises RunDirectoryError if its term.json is damaged."""
        self.progress = Progress()  # the caller keeps it current
        self.pause = group.lease / _LOOKS  # seconds between two calls of `look`
        self._group = group
        self._election = election
        self._peers = peers
        self._file = folder / _FILE
        self._say = say
        self._won = self._mandate = _read(self._file)
        self._tried = self._won  # its last claim; the answer may have been lost
        self._released = False  # whether it has given up the term `_won`
        self._resting = -math.inf  # until when it claims no term
        self._alive = time.monotonic()  # when a validator last heard the leader
        self._vacant: float | None = None  # since when nobody leads
        self._problem = ""  # with the election
        self._told: set[str] = set()  # lines printed since the last change of the leader
        self._one_at_a_time = asyncio.Lock()

    @property
    def leading(self) -> bool:
        """Whether this validator may act as the leader now."""
        own = self._mandate == self._won and self._won.leader == self._group.me
        return own and not self._released and self._election.holds()

    @property
    def role(self) -> Role | None:
        """What this validator has to do now; None: wait."""
        if self.leading:
            return Role(self._mandate.term)
        if (heard := self._peers.heard(self._mandate)) is None:
            return None
        address = self._group.validators[heard[1].sender]
        return Role(self._mandate.term, Address(address.host, heard[1].followers_port, address.hotkey))

    def standing(self, challenge: str = "0" * 64) -> Standing:
        """Return the state of this validator, as it tells it to the others."""
        return Standing(
            sender=self._group.me,
            challenge=challenge,
            mandate=self._mandate,
            progress=self.progress,
            leading=self.leading,
            hears_leader=self._hears_leader(),
            candidate=not self._problem and time.monotonic() >= self._resting,
            followers_port=self._group.followers_port,
        )

    async def look(self) -> None:
        """Learn who leads, renew this validator's lease, and claim the next term if it is vacant and the rules allow.

        Raises RunDirectoryError or DiskFullError if a term cannot be stored.
        """
        async with self._one_at_a_time:
            try:
                self._learn(await self._election.read())
                self._problem = ""
                if self._won != self._mandate or time.monotonic() < self._resting:
                    await self._release()
                await self._consider()
            except ElectionError as error:
                self._learn(Mandate())
                self._problem = str(error)
                self._tell(f"{error}; trying again")

    async def promote(self, term: int, force: bool) -> None:
        """Take over, in a term of at least this number; `force`: also if rounds are lost. Raises Refused."""
        async with self._one_at_a_time:
            await self._peers.ask()
            try:
                self._learn(await self._election.read())
                if self.leading and term <= self._mandate.term:
                    return
                if not force and (why := self._why_not_promote()):
                    raise Refused(Reason.BUSY, f"{why}; to lose these rounds, add --force")
                if not await self._claim(term):
                    raise Refused(Reason.STALE_TERM, "another validator has just taken over; enter the command again")
            except ElectionError as error:
                raise Refused(Reason.BUSY, str(error)) from error

    def is_successor(self, hotkey: str) -> bool:
        """Whether `hotkey` is another validator of the group that answers, and could take over."""
        return hotkey in self._peers.answering and self._peers.answering[hotkey].candidate

    def give_way(self, why: str) -> None:
        """Stop leading because of a problem that may be this machine's, if a follower can take over without loss."""
        ready = [peer for peer in self._peers.answering.values() if peer.candidate and peer.progress.round]
        if self.leading and self._election.automatic and any(in_step(peer.progress, self.progress) for peer in ready):
            self._say(f"{why}; giving way to a follower")
            self._released, self._resting = True, time.monotonic() + _REST * self._group.lease

    async def close(self) -> None:
        """Let another validator take over at once."""
        self._resting = math.inf
        await self._release()

    async def _release(self) -> None:
        self._released = True
        with suppress(ElectionError):  # the lease then ends by itself
            await self._election.release()

    def _learn(self, elected: Mandate) -> None:
        """Adopt the newest mandate that the election or another validator knows."""
        if elected.term and elected.leader not in self._group.validators:
            raise ElectionError(
                f"{elected.leader} has won term {elected.term}, but --takeover.validators lacks it; "
                "add it, or choose another --takeover.name for this run"
            )
        told = [
            peer.mandate for peer in self._peers.answering.values() if peer.mandate.leader in self._group.validators
        ]
        newest = max([elected, self._mandate, *told], key=lambda mandate: mandate.term)  # of equal ones, the first
        if newest != self._mandate:
            self._begin(newest)
        if self.leading or self._hears_leader() or any(self._vouches(peer) for peer in self._peers.answering.values()):
            self._alive = time.monotonic()

    def _begin(self, mandate: Mandate) -> None:
        self._mandate, self._alive, self._vacant = mandate, time.monotonic(), None
        self._told.clear()

    def _hears_leader(self) -> bool:
        leader = self._peers.answering.get(self._mandate.leader or "")
        return leader is not None and leader.leading and leader.mandate == self._mandate

    def _vouches(self, peer: Standing) -> bool:
        return peer.hears_leader and peer.mandate == self._mandate

    async def _consider(self) -> None:
        """Claim the next term if there is a reason and nothing against it."""
        now = time.monotonic()
        if self.leading:
            if self._wins_tie():
                await self._claim()
        elif not self._election.vacant(silent=not self._mandate.term or now - self._alive > self._group.lease):
            self._vacant = None
        elif now >= self._resting:
            self._vacant = self._vacant or now
            if why := self._why_wait(self._vacant):
                self._tell(f"no validator leads: {why}")
            else:
                await self._claim()

    def _wins_tie(self) -> bool:
        """Whether a validator later in the list was promoted to the same term; its miners then need a higher one."""
        order, term = [*self._group.validators], self._mandate.term
        rivals = [peer.sender for peer in self._peers.answering.values() if peer.leading and peer.mandate.term == term]
        return bool(rivals) and all(order.index(self._group.me) < order.index(rival) for rival in rivals)

    def _why_wait(self, vacant: float) -> str | None:
        overdue = time.monotonic() - vacant > self._election.patience
        view = View(self.standing(), [*self._group.validators], self._peers.answering, self._left(vacant), overdue)
        why = why_wait(view)
        if why is None and self._mandate.term and self.progress.round and not self._election.automatic:
            why = f"{self._mandate.leader} is silent"
        if why is None or ahead(view.own, view.peers) or not (self._peers.failures or self.progress.round):
            return why
        port = self._group.validators[self._group.me].port
        command = shell_command("fedgpt2 promote", {"--validator": port}, wallet_flags(self._group.wallet))
        return "; ".join([why, *self._peers.failures.values(), f"to lead here, enter: {command}"])

    def _left(self, vacant: float) -> Progress | None:
        """Return how far the last leader came; None if that is unknown."""
        if self._mandate in (self._won, self._tried):
            return self.progress
        heard = self._peers.last.get(self._mandate.leader or "")
        return heard[1].progress if heard and heard[0] > vacant - _IN_TOUCH * self._group.lease else None

    def _why_not_promote(self) -> str | None:
        """Return which rounds would be lost, as far as this validator knows."""
        own, heard = self.standing(), self._peers.last.get(self._mandate.leader or "")
        followers = {hotkey: peer for hotkey, peer in self._peers.answering.items() if not peer.leading}
        better = ahead(own, followers) or (heard[1] if heard and not in_step(own.progress, heard[1].progress) else None)
        if better:
            return f"{better.sender} has round {better.progress.round}, this validator only round {own.progress.round}"
        if self._mandate.term and not own.progress.round:
            return "this validator has no round of the run, and would begin a new one"
        return None

    async def _claim(self, least: int = 0) -> bool:
        """Try to win the next term, with at least this number; store it before it is used."""
        mandate = self._tried = Mandate(max(least, self._mandate.term + 1, self.progress.term + 1), self._group.me)
        if not await self._election.claim(mandate):
            return False
        await off_loop(_write, self._file, mandate)
        self._won, self._released, self._resting = mandate, False, -math.inf
        self._begin(mandate)
        return True

    def _tell(self, line: str) -> None:
        if line not in self._told:
            self._told.add(line)
            self._say(line)


def _read(file: Path) -> Mandate:
    with disk_errors(file):
        data = file.read_bytes() if file.exists() else b"{}"
    try:
        return msgspec.json.decode(data, type=Mandate)
    except (msgspec.DecodeError, UnicodeError) as error:
        raise RunDirectoryError(f"{file} is damaged; remove it") from error


def _write(file: Path, mandate: Mandate) -> None:
    with disk_errors(file):
        file.parent.mkdir(parents=True, exist_ok=True)
    write_durably(file, msgspec.json.encode(mandate) + b"\n")


Play = Callable[[Role, Stop], Awaitable[bool]]
"""Leads or follows until the `Stop` is set; returns whether the run is over."""


def group_of(config: Takeover, me: str, followers_port: int, wallet: Wallet | None = None) -> Group:
    """Parse the settings; `followers_port` 0: the port after this validator's own. Raises UsageError."""
    addresses = [parse(text, _FLAG) for text in config.validators]
    if any(address.hotkey is None or address.connects_itself for address in addresses):
        raise UsageError(f"{_FLAG}: write each validator as HOTKEY@HOST:PORT; `fedgpt2 key` prints its hotkey")
    validators: dict[str, Address] = {str(address.hotkey): address for address in addresses}
    if len(validators) < len(addresses) or len({str(address) for address in addresses}) < len(addresses):
        raise UsageError(f"{_FLAG} names a hotkey or an address twice; each validator needs its own")
    if len(validators) > MOST_VALIDATORS:
        raise UsageError(f"{_FLAG}: at most {MOST_VALIDATORS}")
    if me not in validators:
        raise UsageError(f"{_FLAG} lacks this validator; add {me}@HOST:PORT, or choose another --wallet.hotkey")
    if not re.fullmatch(r"[A-Za-z0-9_.-]{1,64}", config.name):
        raise UsageError("--takeover.name: use 1 to 64 letters, digits, and the characters _ . -")
    if not followers_port and validators[me].port == 65535:
        raise UsageError(f"{_FLAG}: there is no port after 65535 for followers; choose one with --followers.port")
    return Group(me, validators, config.lease, followers_port or validators[me].port + 1, wallet or Wallet())


def election_for(config: Takeover, group: Group, signer: Signer, subnet: Subnet | None) -> Election:
    """Return what decides who leads. Raises UsageError or SetupError."""
    if config.etcd:
        return EtcdElection(config)
    return ChainElection(subnet, signer, config.name, group.validators) if subnet else Election()


@asynccontextmanager
async def open_candidate(
    group: Group,
    election: Election,
    signer: Signer,
    *,
    host: str,
    folder: Path,
    progress: Progress,
    say: Callable[[str], None],
) -> AsyncIterator[Candidate]:
    """Listen on `host` for the other validators, and watch them. At the end, this validator gives up its term.

    `folder`: the run directory; `progress`: what it holds. Raises PortInUseError, SetupError or RunDirectoryError.
    """
    await election.check()
    others = {hotkey: address for hotkey, address in group.validators.items() if hotkey != group.me}
    async with AsyncExitStack() as stack:
        peers = Peers(await stack.enter_async_context(open_session(PeerLimits())), signer, others, group.lease)
        candidate = await off_loop(Candidate, group, election, peers, folder, say)
        candidate.progress = progress
        app = application(signer, candidate.standing, candidate.promote)
        server = Server(app, host, group.validators[group.me].port, _FLAG)
        await server.start()
        stack.push_async_callback(server.stop)
        stack.push_async_callback(candidate.close)
        await peers.ask()
        stack.push_async_callback(_cancel, asyncio.create_task(peers.watch(candidate.pause)))
        yield candidate


async def play_roles(candidate: Candidate, play: Play, stop: Stop) -> None:
    """Play each role that the candidate gets, until the run is over or `stop` is set. Raises the errors of both."""
    with suppress(Stopped):
        await until_stopped(stop, candidate.look())  # first, because the stored term may have ended long ago
    looking = asyncio.create_task(_look(candidate))

    async def change(role: Role | None) -> None:
        while candidate.role == role and not stop.is_set() and not looking.done():  # noqa: ASYNC110  (a lease ends by time)
            await asyncio.sleep(_TICK)

    try:
        over = False
        while not over and not stop.is_set() and not looking.done():
            if (role := candidate.role) is None:
                await change(None)
            else:
                over = await _play_until(play, role, change(role))
    finally:
        await _cancel(looking)


async def _look(candidate: Candidate) -> None:
    while True:
        await asyncio.sleep(candidate.pause)
        await candidate.look()


async def _play_until(play: Play, role: Role, changed: Awaitable[None]) -> bool:
    ended, waiting = Stop(), asyncio.ensure_future(changed)
    waiting.add_done_callback(lambda _: ended.set())
    try:
        return await play(role, ended)
    except Stopped:
        return False
    finally:
        await _cancel(waiting)


async def _cancel(task: asyncio.Future[None]) -> None:
    """Cancel a task and wait for its end; raises its error if it has failed before."""
    task.cancel()
    await asyncio.wait([task])
    if not task.cancelled():
        task.result()
