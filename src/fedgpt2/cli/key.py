"""`fedgpt2 key`: print the public address of a hotkey, the key pair with which a miner or validator signs."""

import glob
import os
import sys

from fedgpt2.cli.command_settings import KeySettings
from fedgpt2.data.sites.members import member_line
from fedgpt2.errors import UsageError
from fedgpt2.protocol.identity.wallet import open_hotkey, site_place, site_wallet
from fedgpt2.protocol.miner_name import clean_name


def run(settings: KeySettings) -> int:
    """Print the address; create the hotkey first if it is missing. Raises UsageError for an unusable wallet.

    On a terminal, it also prints which flags name this hotkey on the other machine.
    """
    if settings.own or settings.name:
        return _print_member(settings)
    address = open_hotkey(settings.wallet, create=True, notice=_say).ss58_address
    print(address)
    if sys.stdout.isatty():
        _say(f"if this is a validator's key, start its miners with --axon.validators {address}")
        _say(f"if this is a miner's key, start its validator with --axons {address}@HOST:8091")
    return 0


def _print_member(settings: KeySettings) -> int:
    if not clean_name(settings.name):
        raise UsageError("give the name by which the other owners know this site, as in --name depot")
    wallet = settings.wallet
    if settings.own:
        place = site_place(settings.own)
        if not ("://" in place or os.path.exists(place) or glob.glob(place, recursive=True)):
            raise UsageError(f"--data.own {settings.own}: no such file; a site's key follows from the path of its data")
        wallet = site_wallet(wallet, settings.own)
    hotkey = open_hotkey(wallet, create=True, notice=_say, is_quiet=bool(settings.own)).ss58_address
    print(member_line(settings.name, hotkey))
    if sys.stdout.isatty():
        _say("send this line to each of the other owners yourself, and not through the host")
    return 0


def _say(line: str) -> None:
    print(line, file=sys.stderr)
