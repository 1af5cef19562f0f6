"""An encrypted keyfile without the seconds that deriving its key from a password takes."""

from pathlib import Path

__all__ = ["write_encrypted_key"]


def write_encrypted_key(file: Path) -> None:
    """Write a file that begins like an encrypted keyfile; `test_wallet.py` tries one that bittensor has encrypted."""
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(b"$NACL" + bytes(300))
