"""Let in the miners that have a link to the run, and send away those whose link is withdrawn.

`fedgpt2 invite` changes the links while the run goes on, through the file of `ledger.invitations`.
"""

import asyncio
import hmac
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path

from fedgpt2.config import DataSource, MinerConfig, ValidatorConfig
from fedgpt2.config.conditions import is_protected
from fedgpt2.config.data import OFF, MinerSource
from fedgpt2.config.flags import changed_flags
from fedgpt2.config.network import ReversePort
from fedgpt2.errors import Reason, Refused, SetupError
from fedgpt2.event_loop import off_loop
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.own_addresses import Interface, interfaces, is_private, reachable
from fedgpt2.network.link.ports import host_and_port
from fedgpt2.network.link.reverse import Guest
from fedgpt2.network.link.validator_address import checked_place
from fedgpt2.protocol.identity.links import proof_of
from fedgpt2.reporting.observe.text import some_of
from fedgpt2.run.invitations import FILE, Invitation, Invitations, Relay, changing, read_invitations
from fedgpt2.terminal import shell_command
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
    with changing(run_dir) as invitations:
        _place(invitations, config.validator)
        invitations.hotkey = hotkey
        invitations.use_relay(relay)
        invitations.shares_text = data.share
        invitations.private_text = is_private_text(data) and not data.sites
        invitations.has_sites = bool(data.sites)
        invitations.text_flags = [flag for flag in source if flag.partition("=")[0] not in _OF_MACHINE]
        if not invitations.links:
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


# --- What a host is told about its links: where they work, and which of them no longer do. No I/O.


def invite_command(run_dir: str | Path, *, text: bool = False, own_copy: bool = False) -> str:
    """Return the command for the links to the run in `run_dir`; further flags may follow it.

    To make a link to a run that does not share its data set, it needs the flag `text` or `own_copy`.
    """
    return shell_command("fedgpt2 invite", {"--run.dir": run_dir, "--text": text, "--own_copy": own_copy})


def reach_line(place: str, others: Sequence[Interface], invite: str) -> str | None:
    """Return what to know of a link without a relay, if its `place` is a private address.

    `others`: this machine's interfaces. `invite`: the command that makes a link to this run.
    """
    host, _, port = place.partition("/")[0].rpartition(":")
    if not is_private(host.strip("[]")):
        return None
    line = (
        f"{host} is a private address, so this link works only in your own network; for friends elsewhere, "
        f"use --validator.relay public, or enter now: {invite} --relay public"
    )
    further = [f"{each.address.ip}:{port} ({each.name})" for each in others if str(each.address.ip) != host]
    return f"{line}\nfor your other networks, invite takes --address {' or '.join(further)}" if further else line


def dead_links_line(before: Invitations, now: Invitations, invite: str) -> str | None:
    """Return which links of `before` no longer work `now`, why, and what helps; None if all do."""
    links = before.handed_out()
    resend = f"send the new links that this shows: {invite} --list"
    if links and before.hotkey != now.hotkey:
        return (
            f"{_named(links)}: the hotkey was {before.hotkey}, and is now another; "
            f"start again with its wallet (--wallet.path, --wallet.name and --wallet.hotkey), or {resend}"
        )
    relayed = [each for each in links if before.relay and each.number > before.relay.after]
    has_lost_relay = before.relay and not (now.relay and now.relay.url == before.relay.url)
    listened = before.listening
    stranded = [each for each in links if has_lost_relay or each not in relayed]
    if stranded and listened not in ("", now.listening):
        if now.listening in before.listened:
            back = f"the run is back at {now.listening}, so links with that address work again"
            return f"{back}; if friends have links with {listened}, {resend}"
        is_forwarded = any((each.place or before.place) != listened for each in stranded)
        forward = "let your router or tunnel forward there, or " if is_forwarded else ""
        return f"{_named(stranded)}: the run has moved from {listened} to {now.listening}; {forward}{resend}"
    if has_lost_relay and links and before.relay:
        return f"{_named(links)} through the relay {before.relay.url}; for friends in other networks, {resend}"
    return None


def _named(links: Sequence[Invitation]) -> str:
    names = some_of([f"{each.number} ({each.note})" if each.note else str(each.number) for each in links])
    return f"link {names} no longer works" if len(links) == 1 else f"the links {names} no longer work"
