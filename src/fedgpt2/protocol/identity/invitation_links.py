"""The link with which a miner joins a run, `fedgpt2://HOTKEY@HOST:PORT/SECRET`, and the proof of knowing its secret.

The secret itself is never sent. A proof holds only for one miner at one validator, so whoever reads it gains nothing.

A link with a relay has `/via/ENDPOINT@URL` before the secret.
"""

import hmac
import re
import secrets
from typing import NamedTuple

from fedgpt2.errors import UsageError

SCHEME = "fedgpt2://"
_SECRET_BYTES = 16
_SECRET = re.compile(r"/([0-9a-f]{32})/?\Z")
_ANY_SECRET = re.compile(r"/[0-9a-f]{32}(?![0-9a-f])/?")
_RELAY_URL = re.compile(r"https?://(?:[a-z0-9.-]+|\[[0-9a-f:]+\])(?::[0-9]{1,5})?")
_VIA = re.compile(rf"/via/([0-9a-f]{{64}})@({_RELAY_URL.pattern})\Z")
_AROUND = "<>()\"'`.,; \t\r\n"  # what mail and chat programs put around a link


class Via(NamedTuple):
    """How a validator is reached from any network."""

    endpoint: str  # the public key of its iroh endpoint, as hex
    url: str  # of the relay at which that endpoint waits


def new_secret() -> str:
    """Draw the secret of a link."""
    return secrets.token_hex(_SECRET_BYTES)


def link_of(validator: str, place: str, secret: str, via: Via | None = None) -> str:
    """Return a link. `validator`: its hotkey; `place`: HOST:PORT, perhaps with a proxy's path and `https://`."""
    relay = f"/via/{via.endpoint}@{via.url}" if via else ""
    return f"{SCHEME}{validator}@{place}{relay}/{secret}"


def split_link(link: str) -> tuple[str, str]:
    """Return `HOTKEY@PLACE` and the secret. Raises UsageError, which does not quote the link."""
    link = link.strip(_AROUND)
    found = _SECRET.search(link)
    if found is None or not link.startswith(SCHEME):
        raise UsageError(f"this is not a whole link, {SCHEME}HOTKEY@HOST:PORT/SECRET; copy all of it again")
    return link[len(SCHEME) : found.start()], found[1]


def split_via(named: str) -> tuple[str, Via | None]:
    """Return what `split_link` gives first without its relay, and that relay. Raises UsageError if it is damaged."""
    found = _VIA.search(named)
    if found:
        return named[: found.start()], Via(found[1], found[2])
    if re.search(r"/via/[^/]*@", named):
        raise UsageError("the relay in this link is damaged; copy all of the link again")
    return named, None


def relay_url(text: str, flag: str) -> str:
    """Return the URL of a relay as links have it; https is the default. Raises UsageError, which names `flag`."""
    url = text.strip().lower().rstrip("/")
    if "://" not in url and "." in url:
        url = f"https://{url}"
    if not _RELAY_URL.fullmatch(url):
        raise UsageError(
            f"{flag} {text[:100]!r}: not public, off, or the URL of a relay, such as https://relay.example"
        )
    return url


def without_secret(address: str) -> str:
    """Return an address or a link as a log may show it, also within quotes or before a full stop."""
    return _ANY_SECRET.sub("/…", address)


def proof_of(secret: str, validator: str, miner: str) -> str:
    """Return what the hotkey `miner` shows the hotkey `validator` in place of the secret: HMAC-SHA256, as hex."""
    return hmac.new(secret.encode(), f"fedgpt2/1/invitation\n{validator}\n{miner}".encode(), "sha256").hexdigest()
