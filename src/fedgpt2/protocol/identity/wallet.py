"""Open the hotkey of a Bittensor wallet, or create it if it is missing and the caller allows that."""

import fcntl
import hashlib
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import bittensor_core as core

from fedgpt2 import config
from fedgpt2.errors import UsageError
from fedgpt2.terminal import shell_command

_OURS = ("--wallet.name", "--wallet.hotkey", "--wallet.path")
_BTCLI = ("--wallet", "--wallet-hotkey", "--wallet-path")


def open_hotkey(
    wallet: config.Wallet, *, create: bool, notice: Callable[[str], None], is_quiet: bool = False
) -> core.Keypair:
    """Return the sr25519 key pair of `wallet`'s hotkey, with the secret key.

    `create`: create a missing hotkey. A program does so only if all addresses are loopback, or it has a link.
    `notice` reports that, unless `is_quiet`.
    The mnemonic is not printed. The coldkey (the wallet's main key) is neither read nor written. Raises UsageError for
    a wallet that is missing, encrypted, unreadable, without its secret key, or of another signature scheme.
    """
    file = _keyfile(wallet)
    if not file.exists():
        if not create:
            command = shell_command("fedgpt2 key", wallet_flags(wallet))
            raise UsageError(f"no hotkey at {file}; create it with: {command}")
        if _create(wallet, file) and not is_quiet:
            notice(f"created hotkey {wallet.hotkey} of wallet {wallet.name} in {file}")
    keypair = _read(file)
    if file.stat().st_mode & 0o077:
        notice(f"other users of this machine can read the hotkey; enter: {shell_command('chmod 600', file)}")
    return keypair


def has_hotkey(wallet: config.Wallet) -> bool:
    """Whether the file of `wallet`'s hotkey exists. Raises UsageError for an impossible name."""
    return _keyfile(wallet).exists()


def site_place(source: str) -> str:
    """Return the real path or the address of a site's data."""
    source = source.removeprefix("text:").removeprefix("parquet:")
    return source if "://" in source else os.path.realpath(os.path.expanduser(source))


def site_wallet(wallet: config.Wallet, source: str) -> config.Wallet:
    """Return the wallet of a site that joins by a link with the data at `source`, unless the user has chosen a hotkey.

    The hotkey follows from the data's place, so sites that share a computer keep theirs in whatever order they start.
    """
    if wallet.hotkey != config.Wallet().hotkey:
        return wallet
    return replace(wallet, hotkey=f"site-{hashlib.sha256(os.fsencode(site_place(source))).hexdigest()[:8]}")


def wallet_flags(wallet: config.Wallet, names: Sequence[str] = _OURS) -> dict[str, str]:
    """Return the flags that choose `wallet` in an advised command. `names`: those of its name, hotkey and path."""
    path = os.path.expanduser(wallet.path)  # a shell does not expand a quoted ~
    return dict(zip(names, (wallet.name, wallet.hotkey, path), strict=True))


def _keyfile(wallet: config.Wallet) -> Path:
    for flag, word in (("--wallet.name", wallet.name), ("--wallet.hotkey", wallet.hotkey)):
        if not word or "/" in word or word in {".", ".."}:
            raise UsageError(f"{flag} {word!r}: not the name of a wallet or hotkey")
    return config.path_of("--wallet.path", wallet.path) / wallet.name / "hotkeys" / wallet.hotkey


def _create(wallet: config.Wallet, file: Path) -> bool:
    """Create the hotkey; returns False if another process has created it meanwhile."""
    from bittensor.wallet import Wallet  # imported here: it takes half a second and is rarely needed

    public = file.with_name(f"{file.name}pub.txt")
    try:
        with _locked(file.parent):
            if file.exists():
                return False
            if public.exists():
                command = shell_command("btcli wallet regen-hotkey", wallet_flags(wallet, _BTCLI))
                raise UsageError(
                    f"{public} exists but its secret file {file} does not; "
                    f"restore it with: {command} --overwrite; "
                    f"or remove {public} to get a new key"
                )
            try:
                Wallet(wallet.name, wallet.hotkey, str(file.parents[2])).create_new_hotkey(suppress=True)
            except FileExistsError:  # another process was faster; only on a file system without locks
                return False
            return True
    except OSError as error:
        raise UsageError(f"cannot create hotkey {wallet.hotkey} in {file}: {error.strerror or error}") from error


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Lock a folder, because two processes creating keys there would write to the same temporary file."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        with suppress(OSError):  # a file system without locks
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _read(file: Path) -> core.Keypair:
    try:
        content = file.read_bytes()
        if core.keyfile_data_is_encrypted(content):
            raise UsageError(f"hotkey {file} is encrypted; it signs every message, so it must be a plain keyfile")
        keypair = core.deserialize_keypair_from_keyfile_data(content)
        keypair.sign(b"")
    except (core.KeyfileError, OSError, ValueError) as error:
        raise UsageError(f"hotkey {file} cannot be used: {error}") from error
    if keypair.crypto_type != core.CRYPTO_SR25519:
        raise UsageError(f"hotkey {file} is not an sr25519 key; signatures of this protocol are sr25519")
    return keypair
