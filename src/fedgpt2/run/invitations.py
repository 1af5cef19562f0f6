"""The invitations to a run, in the file `invitations.json` of its directory. Blocking.

The running validator and `fedgpt2 invite` both change the file, so `changing` locks it. It holds secrets.
"""

import fcntl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from fedgpt2.errors import RunDirectoryError
from fedgpt2.protocol.identity.invitation_links import Via, link_of, new_secret
from fedgpt2.system.storage.files import disk_errors, write_durably
from fedgpt2.terminal import shell_command, shell_word
from fedgpt2.types import Hotkey

FILE = "invitations.json"

_Key = Annotated[str, Meta(pattern="^[0-9a-f]{64}$")]


class Invitation(Struct, kw_only=True):
    """One link, and the miners that have used it."""

    number: int
    secret: str
    people: int  # most hotkeys that may use it
    place: str = ""  # of the validator, as the link names it; empty: that of the run
    text: bool | None = None  # whether its miners get the text; None: as `--data.share` says
    note: str = ""  # for whom it is
    miners: list[Hotkey] = []
    withdrawn: bool = False

    @property
    def is_open(self) -> bool:
        """Whether a further miner may use it."""
        return not self.withdrawn and len(self.miners) < self.people


class Relay(Struct, kw_only=True, frozen=True):
    """The relay that a run's links name."""

    setting: str  # `public`, or the URL
    url: str
    endpoint: str  # the public key of the run's endpoint, as hex
    key: _Key  # its secret key
    after: int = 0  # the links up to this number are older, so they may have been sent without it


class Invitations(Struct, kw_only=True):
    """All invitations, and what a link must say of the run; the validator writes that at each start."""

    hotkey: str = ""
    place: str = ""  # HOST:PORT
    shares_text: bool = False  # `--data.share`
    private_text: bool = False  # whether the text is in files of the validator's machine
    text_flags: list[str] = []  # with which a miner reads the text itself
    links: list[Invitation] = []
    listening: str = ""  # this machine's own HOST:PORT, to which `place` may be forwarded
    relay: Relay | None = None
    listened: list[str] = []  # the earlier values of `listening`, which links may still name
    unused_key: _Key | None = None  # the secret key of a relay that is switched off, which links may still name
    has_sites: bool = False  # whether each machine brings data of its own, and gets none

    @property
    def relay_key(self) -> str | None:
        """The secret key of the run's endpoint, as hex; None if the run has never had a relay."""
        return self.relay.key if self.relay else self.unused_key

    def use_relay(self, relay: Relay | None) -> None:
        """Let the links name this relay, or none. The key stays, so that they work again when the relay returns."""
        self.unused_key = None if relay else self.relay_key
        self.relay = relay

    def add(self, people: int, *, place: str = "", text: bool | None = None, note: str = "") -> Invitation:
        """Make a link."""
        number = 1 + max((each.number for each in self.links), default=0)
        made = Invitation(number=number, secret=new_secret(), people=people, place=place, text=text, note=note)
        self.links.append(made)
        return made

    def gives_text(self, invitation: Invitation) -> bool:
        """Whether the miners of a link get the text from the validator."""
        return self.shares_text if invitation.text is None else invitation.text

    def link(self, invitation: Invitation) -> str:
        """Return the text of a link."""
        via = Via(self.relay.endpoint, self.relay.url) if self.relay else None
        return link_of(self.hotkey, invitation.place or self.place, invitation.secret, via)

    def command(self, invitation: Invitation) -> str:
        """Return the line with which a machine joins by this link."""
        flags = [] if self.gives_text(invitation) else self.text_flags  # each is stored as one word, --name=value
        return " ".join([shell_command("fedgpt2 join", self.link(invitation)), *map(shell_word, flags)])

    def usable(self) -> Invitation | None:
        """Return the oldest open link that needs no copy of the text."""
        return next((each for each in self.links if each.is_open and self._is_printed(each)), None)

    def handed_out(self) -> list[Invitation]:
        """Return the valid links that somebody may have got."""
        valid = (each for each in self.links if not each.withdrawn)
        return [each for each in valid if each.miners or each.text is not None or self._is_printed(each)]

    def _is_printed(self, invitation: Invitation) -> bool:
        return self.gives_text(invitation) or not self.private_text


def read_invitations(run_dir: Path) -> Invitations:
    """Return the invitations of a run; none if it has no such file. Raises RunDirectoryError."""
    file = run_dir / FILE
    try:
        with disk_errors(file), suppress(FileNotFoundError):
            return msgspec.json.decode(file.read_bytes(), type=Invitations)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise RunDirectoryError(f"{file} is damaged ({error}); mend it, or delete it and so all links") from error
    return Invitations()


@contextmanager
def changing(run_dir: Path) -> Iterator[Invitations]:
    """Yield the invitations of a run, and store what the caller changes. Raises RunDirectoryError or DiskFullError."""
    with disk_errors(run_dir / FILE):
        lock = (run_dir / f".{FILE}.lock").open("w")
    with lock:
        with suppress(OSError):  # a file system without locks
            fcntl.flock(lock, fcntl.LOCK_EX)
        invitations = read_invitations(run_dir)
        before = msgspec.json.encode(invitations)
        yield invitations
        if (after := msgspec.json.encode(invitations)) != before:
            write_durably(run_dir / FILE, msgspec.json.format(after), mode=0o600)


def join_command(run_dir: Path) -> str | None:
    """Return a line with which any machine can join; it holds a secret. None if the run has no such link."""
    invitations = read_invitations(run_dir)
    usable = invitations.usable()
    return invitations.command(usable) if usable else None
