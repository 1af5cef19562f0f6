"""The link with which a miner joins a run, `fedgpt2://HOTKEY@HOST:PORT/SECRET`, and the proof of knowing its secret.

The secret itself is never sent. A proof holds only for one miner at one validator, so whoever reads it gains nothing.
"""

import hmac
import re
import secrets

from fedgpt2.errors import UsageError

__all__ = ["SCHEME", "link_of", "new_secret", "proof_of", "split_link", "without_secret"]

SCHEME = "fedgpt2://"
_SECRET_BYTES = 16
_SECRET = re.compile(r"/([0-9a-f]{32})/?\Z")


def new_secret() -> str:
    """Draw the secret of a link."""
    return secrets.token_hex(_SECRET_BYTES)


def link_of(validator: str, place: str, secret: str) -> str:
    """Return a link. `validator`: its hotkey; `place`: HOST:PORT, perhaps with a proxy's path and `https://`."""
    return f"{SCHEME}{validator}@{place}/{secret}"


def split_link(link: str) -> tuple[str, str]:
    """Return `HOTKEY@PLACE` and the secret. Raises UsageError, which does not quote the link."""
    found = _SECRET.search(link)
    if found is None or not link.startswith(SCHEME):
        raise UsageError(f"this is not a whole link, {SCHEME}HOTKEY@HOST:PORT/SECRET; copy all of it again")
    return link[len(SCHEME) : found.start()], found[1]


def without_secret(address: str) -> str:
    """Return an address or a link as a log may show it."""
    return _SECRET.sub("/…", address)


def proof_of(secret: str, validator: str, miner: str) -> str:
    """Return what the hotkey `miner` shows the hotkey `validator` in place of the secret: HMAC-SHA256, as hex."""
    return hmac.new(secret.encode(), f"fedgpt2/1/invitation\n{validator}\n{miner}".encode(), "sha256").hexdigest()
