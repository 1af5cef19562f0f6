"""Tell whether another program runs on the same machine, without naming the machine."""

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
