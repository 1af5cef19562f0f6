"""Let one process lead and follow in turn, as the election decides."""

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

from fedgpt2.config import PeerLimits, Takeover, Wallet
from fedgpt2.errors import UsageError
from fedgpt2.event_loop import Stop, Stopped, off_loop, until_stopped
from fedgpt2.network.chain.subnet import Subnet
from fedgpt2.network.link.axon_address import Address, parse
from fedgpt2.network.link.axon_client import open_session
from fedgpt2.network.link.http_server import Server
from fedgpt2.protocol.following import Progress
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.leader_terms import MOST_VALIDATORS
from fedgpt2.validator.followers.takeover.candidate import Candidate, Group, Role
from fedgpt2.validator.followers.takeover.chain import ChainElection
from fedgpt2.validator.followers.takeover.election import Election
from fedgpt2.validator.followers.takeover.etcd import EtcdElection
from fedgpt2.validator.followers.takeover.peers import Peers, application

Play = Callable[[Role, Stop], Awaitable[bool]]
"""Leads or follows until the `Stop` is set; returns whether the run is over."""

_FLAG = "--takeover.validators"
_TICK = 0.05  # seconds between two checks whether the role has changed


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
