"""What a program asks of its machine: whether another runs on it too, and to open a web page."""

import hashlib
import socket
from contextlib import suppress
from pathlib import Path

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def machine_proof(challenge: str) -> str:
    """Return 32 hex digits that all programs on this machine compute alike for a `challenge`, and that name nothing."""
    return hashlib.sha256(f"{challenge} {_identity()}".encode()).hexdigest()[:32]


def _identity() -> str:
    with suppress(OSError):  # only Linux has the file
        return _BOOT_ID.read_text(encoding="ascii").strip()
    return socket.gethostname()
