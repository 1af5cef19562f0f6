"""Let in the miners that have a link to the run, and send away those whose link is withdrawn.

`fedgpt2 invite` changes the links while the run goes on, through the file of `run.invitations`.
"""

import asyncio
import hmac
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

from fedgpt2.config import DataSource, MinerConfig, ValidatorConfig
from fedgpt2.config.conditions import is_only_site, is_protected
from fedgpt2.config.data import OFF, MinerSource
from fedgpt2.config.flags import changed_flags
from fedgpt2.config.network import ReversePort
from fedgpt2.errors import Reason, Refused, SetupError
from fedgpt2.event_loop import off_loop
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.own_addresses import interfaces, reachable
from fedgpt2.network.link.ports import host_and_port
from fedgpt2.network.link.reverse_listener import Guest
from fedgpt2.network.link.validator_address import checked_place
from fedgpt2.protocol.identity.invitation_links import proof_of
from fedgpt2.run.invitations import FILE, Invitation, Invitations, Relay, changing, read_invitations
from fedgpt2.types import Hotkey

_OF_MACHINE = ("--data.cache", "--data.cache_gb", "--data.kept_rows")
_POLL_SECONDS = 0.5
_OTHER_RUN = "the run that listens now does not know this link, which is for another run of the host, or miscopied"


def public_place(config: ValidatorConfig) -> str:
    """Return where other machines reach `--validator.port`. Raises UsageError."""
    port = config.validator
    own = Address(reachable(port.host), port.port)
    return checked_place(port.address, "--validator.address") if port.address else str(own)


def is_private_text(data: DataSource) -> bool:
    """Whether other machines cannot fetch the data set themselves."""
    return data.source not in ("sample", "refinedweb") and "hf://" not in data.source


def open_invitations(run_dir: Path, config: ValidatorConfig, hotkey: Hotkey, relay: Relay | None = None) -> Invitations:
    """Store what links must say of this start of the run; at the first one, make a link for many. Blocking."""
    data = config.data
    source = ["--data.own", "FILE"] if data.sites else changed_flags(MinerConfig(data=MinerSource.of(data)))
    if data.sites and not is_protected(config):  # or the site would refuse the run's terms
        source += ["--privacy.epsilon", OFF]
    if config.terms.most_hostile is not None:
        source += ["--terms.hostile", config.terms.hostile, "--terms.members", "MEMBERS"]
    with changing(run_dir) as invitations:
        _place(invitations, config.validator)
        invitations.hotkey = hotkey
        invitations.use_relay(relay)
        invitations.shares_text = data.share
        invitations.private_text = is_private_text(data) and not data.sites
        invitations.has_sites = bool(data.sites)
        invitations.text_flags = [flag for flag in source if flag.partition("=")[0] not in _OF_MACHINE]
        if not invitations.links and not is_only_site(config):  # which has no seat for others, and opens no port
            invitations.add(data.max_slots)
    return invitations


def move_invitations(run_dir: Path, port: ReversePort) -> Invitations:
    """Store this machine's present address for the links. Blocking."""
    with changing(run_dir) as invitations:
        _place(invitations, port)
    return invitations


def has_moved(invitations: Invitations, port: ReversePort) -> bool:
    """Whether this machine has lost the links' address and has another, or has got an earlier one back."""
    return invitations.listening != _listening(invitations, port)


def _place(invitations: Invitations, port: ReversePort) -> None:
    last = invitations.listening
    invitations.listening = _listening(invitations, port)
    if last not in ("", invitations.listening, *invitations.listened):
        invitations.listened.append(last)
    invitations.place = checked_place(port.address, "--validator.address") if port.address else invitations.listening


def _listening(invitations: Invitations, port: ReversePort) -> str:
    """Return this machine's HOST:PORT, with the likeliest of its addresses that links have ever named, if it has one.

    So links that have moved to a VPN during a gap of the Wi-Fi move back. Without any address, they keep their last.
    """
    host = reachable(port.host)
    last = invitations.listening.rpartition(":")[0]
    if last and host != port.host:
        named = {last, *(each.rpartition(":")[0] for each in invitations.listened)}
        present = [str(each.address.ip) for each in interfaces()] or [last]
        host = next((each for each in present if each in named), host)
    return host_and_port(host, port.port)


def invitation_line(invitations: Invitations, invite: str) -> str:
    """Return the line that tells how another machine joins; `invite`: the command that makes a link to this run."""
    if usable := invitations.usable():
        return f"another {'site' if invitations.has_sites else 'machine'} joins with: {invitations.command(usable)}"
    if invitations.private_text and not invitations.shares_text:
        return f"to add a machine, which then gets your data set, enter in a second terminal: {invite} --text"
    return f"to add a machine, enter in a second terminal: {invite}"


class Door:
    """Decides on the guests of a `ReverseListener`. Use it on the event loop only."""

    def __init__(self, run_dir: Path, invitations: Invitations, notice: Callable[[str], None]) -> None:
        self.changed: Callable[[Collection[Hotkey]], None] = lambda _gone: None  # gets those that were sent away
        self.reread: Callable[[Invitations], None] = lambda _invitations: None  # gets them when the file has changed
        self._run_dir = run_dir
        self._invitations = invitations
        self._notice = notice
        self._inside: dict[Hotkey, int] = {}  # the number of the link by which each has come
        self._version: object = None  # of the file, when it was last read
        self._busy = asyncio.Lock()

    @property
    def miners(self) -> list[Hotkey]:
        """Those that have connected since the start, and are still invited."""
        return [*self._inside]

    @property
    def invitations(self) -> Invitations:
        """As they were last read."""
        return self._invitations

    def gets_text(self, miner: Hotkey) -> bool | None:
        """Whether a miner's link shares the text; None if `--data.share` decides."""
        return next((each.text for each in self._invitations.links if each.number == self._inside.get(miner)), None)

    async def welcome(self, guest: Guest) -> None:
        """Let a guest in. Raises Refused: unknown_caller, unknown_work, or busy if that cannot be stored now."""
        async with self._busy:
            await self._refresh()
            invitation = _shown(self._invitations, guest)
            if guest.only_looks:
                self._notice(f"somebody reads the terms by link {invitation.number}")
                return
            if guest.hotkey not in invitation.miners:
                try:
                    self._invitations = await off_loop(self._record, guest)
                except SetupError as error:
                    self._notice(f"{guest.hotkey} cannot join: {error}")
                    raise Refused(Reason.BUSY, "the validator cannot store a new miner at present") from error
            if self._inside.get(guest.hotkey) != invitation.number:
                self._inside[guest.hotkey] = invitation.number
                self._notice(f"{guest.hotkey} joins by link {invitation.number}")
                self.changed(())

    async def watch(self) -> None:
        """Notice withdrawn links until cancelled."""
        while True:
            await asyncio.sleep(_POLL_SECONDS)
            async with self._busy:
                await self._refresh()

    def _record(self, guest: Guest) -> Invitations:
        with changing(self._run_dir) as invitations:
            _shown(invitations, guest).miners.append(guest.hotkey)
        return invitations

    async def _refresh(self) -> None:
        """Read the file if it has changed, and send away whom it no longer invites. A damaged file changes nothing."""
        version, self._version = self._version, _version_of(self._run_dir / FILE)
        if version == self._version:
            return
        try:
            self._invitations = await off_loop(read_invitations, self._run_dir)
        except SetupError as error:
            self._notice(str(error))
        self.reread(self._invitations)
        valid = {each.number for each in self._invitations.links if not each.withdrawn}
        if gone := [miner for miner, number in self._inside.items() if number not in valid]:
            self._inside = {miner: number for miner, number in self._inside.items() if number in valid}
            self.changed(gone)


def _version_of(file: Path) -> object:
    with suppress(OSError):
        status = file.stat()
        return status.st_ino, status.st_mtime_ns, status.st_size
    return "missing"


def _shown(invitations: Invitations, guest: Guest) -> Invitation:
    """Return the invitation that a guest shows. Raises Refused unless it lets the guest in."""
    found = next((each for each in invitations.links if _fits(each, invitations.hotkey, guest)), None)
    if found is None:  # not as an unknown caller, for which a miner would give up its link
        raise Refused(Reason.UNKNOWN_WORK, _OTHER_RUN)
    if found.withdrawn:
        raise Refused(Reason.UNKNOWN_CALLER, "this link was withdrawn")
    if not (found.is_open or guest.hotkey in found.miners):
        raise Refused(Reason.UNKNOWN_CALLER, "others have used up this link")
    return found


def _fits(invitation: Invitation, validator: str, guest: Guest) -> bool:
    return hmac.compare_digest(guest.proof.encode(), proof_of(invitation.secret, validator, guest.hotkey).encode())
