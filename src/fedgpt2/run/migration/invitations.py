"""Bring the invitations of an earlier release to today's `invitations.json`, so that its links stay valid."""

import re
from pathlib import Path

from fedgpt2.network.link.own_addresses import is_private
from fedgpt2.run.invitations import FILE, Invitation, Invitations, changing
from fedgpt2.system.storage.files import disk_errors
from fedgpt2.terminal import shell_command

_KEY_FILE = "invitation.key"  # up to release 0.7, it had a secret that a miner could send as a part of its path
_NOTE = f"from {_KEY_FILE}"
_SECRET = re.compile(rb"[0-9a-f]{32}")


def migrate_links(run_dir: Path, *, people: int, is_forwarded: bool) -> str | None:
    """Store the secret of `invitation.key` as an ordinary link, and delete that file. Blocking.

    `people`: how many miners may use that link.
    `is_forwarded`: whether the run was last started with `--validator.address`.

    Returns a line for the operator if miners may have joined with that secret. It can be repeated after a kill.
    Raises RunDirectoryError or DiskFullError.
    """
    key_file = run_dir / _KEY_FILE
    with disk_errors(key_file):
        secret = key_file.read_bytes().strip() if key_file.exists() else b""
        if not (secret or (run_dir / FILE).exists()):
            return None

    with changing(run_dir) as invitations:
        _name_own_address(invitations, is_forwarded=is_forwarded)
        link = _add_key(invitations, secret, people)
    with disk_errors(key_file):
        key_file.unlink(missing_ok=True)

    if link is None or link.withdrawn or not (link.miners or invitations.links == [link]):
        return None
    listing = shell_command("fedgpt2 invite", {"--run.dir": run_dir, "--list": True})
    return f"miners that joined with the secret of {_KEY_FILE} now need link 0, which this shows: {listing}"


def _add_key(invitations: Invitations, secret: bytes, people: int) -> Invitation | None:
    """Make the `secret` of the key file link 0, and return that; None if there is no such secret, or it was added."""
    # Releases since 0.3 list the secret as link 0 already. It is void if the file is gone, or has another secret.
    listed = next((each for each in invitations.links if each.number == 0), None)
    if listed and listed.note == _NOTE:
        return None
    invitations.links = [each for each in invitations.links if each is not listed]
    if not _SECRET.fullmatch(secret):
        return None
    link = Invitation(number=0, secret=secret.decode(), people=people, note=_NOTE)
    if listed and listed.secret == link.secret:
        link.miners = listed.miners
        link.withdrawn = listed.withdrawn
    invitations.links.append(link)  # last, so that a start goes on printing the same link
    return link


def _name_own_address(invitations: Invitations, *, is_forwarded: bool) -> None:
    """Fill in where the run has listened. Releases before 0.5 stored only the place that the links name.

    A private place counts as the run's own, unless `--validator.address` has named it: then it may lead anywhere.
    """
    host, _, port = invitations.place.rpartition(":")
    if not invitations.listening and is_private(host) and port.isdecimal() and not is_forwarded:
        invitations.listening = invitations.place
