"""The addresses of a validator's miners, and its port for those that connect to it."""

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

from fedgpt2.config import ValidatorConfig
from fedgpt2.errors import PortInUseError, SetupError, UsageError
from fedgpt2.network.link.axon_address import Address, parse, require_pins
from fedgpt2.network.link.relay import (
    disclosure,
    endpoint_id,
    nearest_public_relay,
    require_iroh,
    serve_relayed,
)
from fedgpt2.network.link.reverse import ReverseListener
from fedgpt2.network.link.validator_address import checked_place
from fedgpt2.protocol.identity.links import relay_url
from fedgpt2.run.invitations import Invitations, Relay
from fedgpt2.settings import Auto
from fedgpt2.types import Hotkey
from fedgpt2.validator.miners.collector import Collector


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


# --- Choose the relay that a run's links name, and wait at it for as long as they do.

_PUBLIC = "public"
_OFF = "off"
_KEY_BYTES = 32
_NO_PUBLIC = "no public relay responds, so the links do not get one; they need an internet connection without a proxy"


def checked_relay(text: str, flag: str) -> str:
    """Return the value of `flag` as it is stored. Raises UsageError, or SetupError if it needs iroh in vain."""
    setting = text if text in ("", _PUBLIC, _OFF) else relay_url(text, flag)
    if setting not in ("", _OFF):
        require_iroh(f"leave out {flag}")
    return setting


async def relay_for(
    setting: str, invitations: Invitations, say: Callable[[str], None], invite: str = "fedgpt2 invite"
) -> Relay | None:
    """Return the relay of a run with these `invitations`, and say first what using it means. Raises SetupError.

    `setting`: a `checked_relay`. The run keeps its relay if that is empty or unchanged, or if it asks for a public
    relay and none responds. It always keeps its key. `invite`: the run's `invite_command`.
    """
    kept = invitations.relay
    if setting == _OFF or not (setting or kept):
        return None
    if kept and setting in ("", kept.setting):
        require_iroh("end the use of this run's relay with --validator.relay off")
        say(disclosure(kept.url))
        return kept
    say(disclosure("one of those of n0, who make iroh" if setting == _PUBLIC else setting))
    url = setting
    if setting == _PUBLIC:
        nearest = await nearest_public_relay()
        if not nearest:  # The links would name a guess for the rest of the run, however far away that relay is.
            say(f"{_NO_PUBLIC}. To try again, enter: {invite} --relay public")
            return await relay_for("", invitations, say, invite)
        url = relay_url(nearest, _PUBLIC)
    key = bytes.fromhex(invitations.relay_key or secrets.token_hex(_KEY_BYTES))
    after = max((each.number for each in invitations.handed_out()), default=0)
    return Relay(setting=setting, url=url, endpoint=endpoint_id(key), key=key.hex(), after=after)


class RelayKeeper:
    """Serves the callers of one relay at a time, in a task of the collector."""

    def __init__(
        self,
        listener: ReverseListener,
        collector: Collector,
        say: Callable[[str], None],
        invite: str = "fedgpt2 invite",
    ) -> None:
        """`invite`: the run's `invite_command`."""
        self._listener = listener
        self._collector = collector
        self._say = say
        self._invite = invite
        self.relay: Relay | None = None
        self._serving: asyncio.Task[None] | None = None

    def use(self, relay: Relay | None) -> None:
        """From now on, wait at this relay, or at none."""
        if relay == self.relay:
            return
        if self._serving:
            self._serving.cancel()
        self.relay = relay
        self._serving = self._collector.spawn(self._serve(relay)) if relay else None

    async def _serve(self, relay: Relay) -> None:
        try:
            require_iroh(f"enter {self._invite} --relay off")
            await serve_relayed(self._listener, relay.url, bytes.fromhex(relay.key), self._say)
        except SetupError as error:  # the training goes on, and the links' address still works
            self._say(str(error))
