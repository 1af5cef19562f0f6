"""The addresses of a validator's miners, and its port for those that connect to it."""

import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

from fedgpt2.config import ValidatorConfig
from fedgpt2.errors import PortInUseError, Reason, Refused, UsageError, printable
from fedgpt2.network.link.axon_address import Address, parse, require_pins
from fedgpt2.network.link.reverse_listener import ReverseListener
from fedgpt2.network.link.validator_address import checked_place
from fedgpt2.protocol.identity.tickets import StaleRequestError
from fedgpt2.setting_fields import Auto
from fedgpt2.types import Hotkey
from fedgpt2.validator.miners.relay import checked_relay


def addresses_of(config: ValidatorConfig) -> list[Address]:
    """Parse `--axons`. Raises UsageError if it names an address twice, or lacks a remote miner's hotkey.

    Also raises UsageError if it is empty, unless the miners are found on a subnet or invited.
    """
    addresses = [parse(text) for text in config.axons.addresses]
    if config.validator.invite and config.chain.netuid:
        raise UsageError("--validator.invite: on a subnet, miners join by registering; leave it out")
    if config.validator.invite and not config.validator.port:
        raise UsageError("--validator.invite needs a port for the miners, such as --validator.port 8089")
    if checked_relay(config.validator.relay, "--validator.relay") not in ("", "off") and not config.validator.invite:
        raise UsageError("--validator.relay is for links, and this run makes none; see --validator.invite")
    if config.validator.address:
        checked_place(config.validator.address, "--validator.address")
    if not addresses and not config.chain.netuid and not config.validator.invite:
        raise UsageError("no miners given; name them with --axons, e.g. --axons 8091 8092")
    if len({str(address) for address in addresses}) < len(addresses):
        raise UsageError("--axons names an address twice")
    if not {str(parse(text, "--axons.own")) for text in config.axons.own} <= set(map(str, addresses)):
        raise UsageError("--axons.own names a miner that --axons lacks")
    require_pins(addresses)
    if any(address.connects_itself for address in addresses) and not config.validator.port:
        raise UsageError("--axons names a miner that connects itself; choose a port for it with --validator.port")
    return addresses


def forwarding_line(config: ValidatorConfig, port: int) -> str | None:
    """Return a line for the operator if `--validator.address` names another port than the `port` that listens."""
    if not config.validator.address:
        return None
    place = checked_place(config.validator.address, "--validator.address")
    line = f"this machine listens on port {port}, so {place} must be forwarded to that port"
    if "/" in place:  # a reverse proxy
        return line
    public = parse(place).port
    return None if public == port else f"{line}; --validator.port {public} listens on port {public} instead"


@asynccontextmanager
async def open_listener(
    config: ValidatorConfig, addresses: Sequence[Address], receiver: Hotkey, notice: Callable[[str], None] | None = None
) -> AsyncIterator[ReverseListener | None]:
    """Listen for the miners that connect themselves, if there are any. Raises PortInUseError or SetupError.

    If the port is only a default and is in use, such as by a second run, a free one is taken, and `notice` says so.
    """
    miners = [address.hotkey for address in addresses if address.connects_itself and address.hotkey]
    if not miners and not config.validator.invite:
        yield None
        return
    wanted = config.validator
    # `fedgpt2 invite` may name a proxy at any time, and no caller of this port is trusted for its address
    listener = ReverseListener(receiver, miners, proxies=wanted.proxies or wanted.invite)
    try:
        await listener.start(wanted.host, wanted.port)
    except PortInUseError:
        if not isinstance(wanted.port, Auto):
            raise
        await listener.start(wanted.host, 0)
        if notice:
            notice(f"port {wanted.port} is in use, so other machines must connect to port {listener.port}")
    try:
        yield listener
    finally:
        await listener.close()


_LINES = 5  # in a period; anybody can call, and a waiting miner does so every few seconds
_PERIOD = 3600.0  # seconds
_CAUSES = {
    Reason.WRONG_RECEIVER: "it asks for another hotkey; if it is meant for this run, send it a new link",
    Reason.FORWARDED: "it comes through a proxy, which --validator.proxies allows",
}


class RefusalLog:
    """Tells a host who has tried to connect in vain, since often only the host can mend that.

    It prints each address with each of its reasons once an hour, and at most five lines in that time.
    """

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
