"""Put together what connects a leader with its miners: the named ones, and those that have a link."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from functools import partial

from fedgpt2.config import ValidatorConfig, path_of
from fedgpt2.config.conditions import may_share_memory
from fedgpt2.config.network import is_loopback
from fedgpt2.errors import Reason, Refused, SetupError, printable
from fedgpt2.event_loop import off_loop
from fedgpt2.network.link.axon_address import Address, parse
from fedgpt2.network.link.client import open_session
from fedgpt2.network.link.own_addresses import interfaces
from fedgpt2.network.link.relay import disclosure
from fedgpt2.network.link.reverse import ReverseListener
from fedgpt2.network.link.shared.client import SharedMemory
from fedgpt2.network.link.wsl import wsl_advice
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.identity.tickets import StaleRequestError
from fedgpt2.protocol.identity.trusted_keys import KeyBook
from fedgpt2.protocol.messages import Info
from fedgpt2.reporting.observe.observer import Invited, Observer
from fedgpt2.run.directory import RunDirectory
from fedgpt2.run.invitations import Invitations, read_invitations
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.settings import Auto, auto
from fedgpt2.types import Hotkey
from fedgpt2.validator.miners.agreement import why_left_out
from fedgpt2.validator.miners.collector import Collector, Tenure
from fedgpt2.validator.miners.discovery import BaseSupply, Discovery, check_miner, offer_of
from fedgpt2.validator.miners.invitation import (
    Door,
    dead_links_line,
    has_moved,
    invitation_line,
    invite_command,
    is_private_text,
    move_invitations,
    open_invitations,
    reach_line,
)
from fedgpt2.validator.miners.ports import RelayKeeper, addresses_of, checked_relay, relay_for
from fedgpt2.validator.step.device_memory import Lease

CheckSeat = Callable[[Info, Collection[Hotkey]], str | None]


@asynccontextmanager
async def connected_miners(
    config: ValidatorConfig,
    listener: ReverseListener | None,
    signer: Signer,
    directory: RunDirectory,
    lease: Lease,
    observer: Observer,
    tenure: Tenure,
    check_seat: CheckSeat | None = None,
) -> AsyncIterator[tuple[Collector, Discovery]]:
    """Yield a `Collector`, which sends orders to miners, and a `Discovery`, which connects them.

    `check_seat`: in a run with sites, says why one may not take part beside the connected ones, in place of the slots.
    """
    ledger, addresses, wait = directory.ledger, addresses_of(config), config.axons.wait_seconds
    collector = Collector(
        signer,
        directory.outbox,
        lease,
        observer.notice,
        wait_seconds=wait,
        tenure=tenure,
        needs_all=bool(check_seat),
        attendance=observer.miners_connected,
    )

    def check(info: Info, connected: Collection[Hotkey]) -> str | None:
        if check_seat:
            return why_left_out(config, info, directory.manifest) or check_seat(info, connected)
        return check_miner(config, ledger, info, connected, directory.manifest)

    if listener:  # links must name the port that it has really got
        config = replace(config, validator=replace(config.validator, port=listener.port))
    door = await open_door(config, signer, directory, observer) if listener and config.validator.invite else None
    shares = may_share_memory(config)
    shared = SharedMemory(signer, observer.notice, config.limits.progress_seconds) if shares else None
    offer = offer_of(config, directory, tenure.term)
    async with open_session(config.limits, listener) as session:
        discovery = Discovery(
            session,
            signer,
            config.axons,
            config.limits,
            KeyBook(await off_loop(ledger.axon_keys)),
            collector,
            codecs=config.codec,
            notice=observer.notice,
            record=ledger.record_axon,
            check_miner=check,
            longest_pause=config.chain.poll_seconds if config.chain.netuid else 0.0,  # a subnet has many dead addresses
            named=partial(_named, ledger, observer),
            gets_text=door.gets_text if door else lambda _hotkey: None,
            is_invited=lambda hotkey: door is not None and hotkey in door.miners,
            shared=shared,
            run=config,
            base=BaseSupply(offer, observer.notice) if offer else None,
        )
        discovery.follow(addresses)
        if listener and door:
            listener.welcome, door.changed = door.welcome, partial(_follow_guests, addresses, door, listener, discovery)
            keep_links(config, directory, door, listener, collector, observer)
        if listener:
            listener.refused = RefusalLog(observer.notice)
        try:
            with listener.reporting(partial(discovery.release, why="has left")) if listener else nullcontext():
                yield collector, discovery
        finally:
            await collector.close()
            if shared:
                shared.close()


def _follow_guests(
    named: Collection[Address], door: Door, listener: ReverseListener, discovery: Discovery, gone: Collection[Hotkey]
) -> None:
    for miner in gone:
        listener.hang_up(miner)
        discovery.release(miner, "its link was withdrawn")
    discovery.follow([*named, *map(parse, door.miners)])


async def _named(ledger: Ledger, observer: Observer, miner: Hotkey, name: str) -> None:
    await off_loop(ledger.record_name, miner, name)
    observer.named(miner, name)


# --- Keep a run's links working from its start to its end, and tell the host when some cannot.

_ADDRESS_SECONDS = 10.0  # between two looks at this machine's addresses
_LINK_SECONDS = 0.25  # between two looks for a first link
_LOCAL_BASE = (
    "the base model is not on the hub, so friends without a copy cannot help; to send it to them, press Ctrl-C and "
    "repeat your command with --base.share"
)


def with_port_of_links(config: ValidatorConfig) -> ValidatorConfig:
    """Return `config` with the port that the run's links name, unless the user has chosen one. Blocking."""
    port = config.validator
    if not (port.invite and isinstance(port.port, Auto)):
        return config
    folder = path_of("--run.dir", config.run.dir)
    earlier = read_invitations(folder).listening.rpartition(":")[2]
    return replace(config, validator=replace(port, port=auto(int(earlier)))) if earlier.isdecimal() else config


async def open_door(config: ValidatorConfig, signer: Signer, directory: RunDirectory, observer: Observer) -> Door:
    """Store what the links say of this start, and tell the host how others join. Raises SetupError."""
    before = await off_loop(read_invitations, directory.path)
    invite = invite_command(config.run.dir)
    needs_text = is_private_text(config.data) and not (config.data.share or config.data.sites)
    new_link = invite_command(config.run.dir, text=needs_text)
    setting = checked_relay(config.validator.relay, "--validator.relay")
    relay = await relay_for(setting, before, observer.announce, new_link)
    invitations = await off_loop(open_invitations, directory.path, config, signer.hotkey, relay)
    lines = [dead_links_line(before, invitations, invite), invitation_line(invitations, invite)]
    if invitations.usable() and directory.base and not (directory.base.repository or config.base.share):
        lines.append(_LOCAL_BASE)
    own = None if config.validator.address else parse(invitations.place)
    if own and not (own.loopback or relay):
        if invitations.usable():
            lines.append(reach_line(invitations.place, interfaces(), new_link))
        lines.append(await off_loop(wsl_advice, own.host, own.port, new_link))
    for line in filter(None, lines):
        observer.announce(line)
    if usable := invitations.usable():
        observer.invited(Invited(invitations.link(usable), invitations.command(usable)))
    return Door(directory.path, invitations, observer.notice)


def keep_links(
    config: ValidatorConfig,
    directory: RunDirectory,
    door: Door,
    listener: ReverseListener,
    collector: Collector,
    observer: Observer,
) -> None:
    """Until the collector is closed, follow what `fedgpt2 invite` changes, and this machine's address."""
    keeper = RelayKeeper(listener, collector, observer.notice, invite_command(config.run.dir))

    def follow_relay(invitations: Invitations) -> None:
        if invitations.relay and invitations.relay != keeper.relay:
            observer.announce(disclosure(invitations.relay.url))
        keeper.use(invitations.relay)

    keeper.use(door.invitations.relay)
    door.reread = follow_relay
    collector.spawn(door.watch())
    if not any(address.connects_itself for address in addresses_of(config)):
        collector.spawn(_listen_when_invited(config.validator.host, door, listener, observer))
    collector.spawn(_follow_address(config, directory, door, observer))


async def _listen_when_invited(host: str, door: Door, listener: ReverseListener, observer: Observer) -> None:
    """Keep the port to this machine until somebody may have got a link, and then open it on `host`."""
    try:
        while not (is_loopback(host) or door.invitations.handed_out()):
            await listener.move("127.0.0.1")  # which keeps other programs from taking the port
            await asyncio.sleep(_LINK_SECONDS)
        await listener.move(host)
    except SetupError as error:
        observer.announce(f"no other machine can join: {error}")


async def _follow_address(config: ValidatorConfig, directory: RunDirectory, door: Door, observer: Observer) -> None:
    while True:
        await asyncio.sleep(_ADDRESS_SECONDS)
        before = door.invitations
        if not (before.listening and has_moved(before, config.validator)):
            continue
        try:
            now = await off_loop(move_invitations, directory.path, config.validator)
        except SetupError as error:
            observer.notice(f"this machine has a new address, which the links cannot get: {error}")
            return
        if line := dead_links_line(before, now, invite_command(config.run.dir)):
            observer.announce(line)


# --- Tell a host who has tried to connect in vain, since often only the host can mend that.

_LINES = 5  # in a period; anybody can call, and a waiting miner does so every few seconds
_PERIOD = 3600.0  # seconds
_CAUSES = {
    Reason.WRONG_RECEIVER: "it asks for another hotkey; if it is meant for this run, send it a new link",
    Reason.FORWARDED: "it comes through a proxy, which --validator.proxies allows",
}


class RefusalLog:
    """Prints each address with each of its reasons once an hour, and at most five lines in that time."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self._say = say
        self._told: set[tuple[str, Reason]] = set()
        self._began = time.monotonic()

    def __call__(self, address: str, error: Refused) -> None:
        """Note that a caller from `address` was refused."""
        if isinstance(error, StaleRequestError) or error.reason is Reason.BUSY:  # its next attempt will do
            return
        if time.monotonic() > self._began + _PERIOD:
            self._told.clear()
            self._began = time.monotonic()
        if (address, error.reason) in self._told or len(self._told) >= _LINES:
            return
        self._told.add((address, error.reason))
        cause = _CAUSES.get(error.reason) or printable(error.detail)
        last = "; further refusals of this hour are not shown" if len(self._told) == _LINES else ""
        self._say(f"a machine that calls from {address} was refused: {cause}{last}")
