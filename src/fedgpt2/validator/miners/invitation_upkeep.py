"""Keep a run's links working from its start to its end, and tell the host when some cannot."""

import asyncio
from dataclasses import replace

from fedgpt2.config import ValidatorConfig, path_of
from fedgpt2.config.conditions import is_only_site
from fedgpt2.config.network import is_loopback
from fedgpt2.errors import SetupError
from fedgpt2.event_loop import off_loop
from fedgpt2.network.link.axon_address import parse
from fedgpt2.network.link.own_addresses import interfaces
from fedgpt2.network.link.relay import disclosure
from fedgpt2.network.link.reverse_listener import ReverseListener
from fedgpt2.network.link.wsl import wsl_advice
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.reporting.observe.observer import Invited, Observer
from fedgpt2.run.directory import RunDirectory
from fedgpt2.run.invitations import Invitations, read_invitations
from fedgpt2.setting_fields import Auto, auto
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.miners.invitation import (
    Door,
    has_moved,
    invitation_line,
    is_private_text,
    move_invitations,
    open_invitations,
)
from fedgpt2.validator.miners.invitation_notices import dead_links_line, invite_command, reach_line
from fedgpt2.validator.miners.ports import addresses_of
from fedgpt2.validator.miners.relay import RelayKeeper, checked_relay, relay_for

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
    lines = [dead_links_line(before, invitations, invite)]
    if not is_only_site(config):
        lines.append(invitation_line(invitations, invite))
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
