"""The invitations to a run, in the file `invitations.json` of its directory. Blocking.

The running validator and `fedgpt2 invite` both change the file, so `changing` locks it. It holds secrets.
"""

import fcntl
import shlex
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec
from msgspec import Struct

from fedgpt2.errors import RunDirectoryError
from fedgpt2.protocol.identity.links import link_of, new_secret
from fedgpt2.system.storage.files import disk_errors, write_durably
from fedgpt2.types import Hotkey

__all__ = ["FILE", "Invitation", "Invitations", "changing", "join_command", "read_invitations"]

FILE = "invitations.json"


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
    plain: bool = False  # the secret is sent as a path, as version 0.2 does; there is no link

    @property
    def is_open(self) -> bool:
        """Whether a further miner may use it."""
        return not self.withdrawn and len(self.miners) < self.people


class Invitations(Struct, kw_only=True):
    """All invitations, and what a link must say of the run; the validator writes that at each start."""

    hotkey: str = ""
    place: str = ""  # HOST:PORT
    shares_text: bool = False  # `--data.share`
    private_text: bool = False  # whether the text is in files of the validator's machine
    text_flags: list[str] = []  # with which a miner reads the text itself
    links: list[Invitation] = []

    def add(self, people: int, *, place: str = "", text: bool | None = None, note: str = "") -> Invitation:
        """Make a link."""
        number = 1 + max((each.number for each in self.links), default=0)
        made = Invitation(number=number, secret=new_secret(), people=people, place=place, text=text, note=note)
        self.links.append(made)
        return made

    def gives_text(self, invitation: Invitation) -> bool:
        """Whether the miners of a link get the text from the validator."""
        return self.shares_text if invitation.text is None else invitation.text

    def command(self, invitation: Invitation) -> str:
        """Return the line with which a machine joins by this link."""
        link = link_of(self.hotkey, invitation.place or self.place, invitation.secret)
        return shlex.join(["fedgpt2", "join", link, *([] if self.gives_text(invitation) else self.text_flags)])

    def usable(self) -> Invitation | None:
        """Return the oldest open link that needs no copy of the text."""
        links = (each for each in self.links if each.is_open and not each.plain)
        return next((each for each in links if self.gives_text(each) or not self.private_text), None)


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
