"""`fedgpt2 key`: print the public address of a hotkey, the key pair with which a miner or validator signs."""

import sys
from functools import partial

from fedgpt2.cli.command_settings import KeySettings
from fedgpt2.protocol.identity.wallet import open_hotkey


def run(settings: KeySettings) -> int:
    """Print the address; create the hotkey first if it is missing. Raises UsageError for an unusable wallet.

    On a terminal, it also prints which flags name this hotkey on the other machine.
    """
    address = open_hotkey(settings.wallet, create=True, notice=partial(print, file=sys.stderr)).ss58_address
    print(address)
    if sys.stdout.isatty():
        print(f"if this is a validator's key, start its miners with --axon.validators {address}", file=sys.stderr)
        print(f"if this is a miner's key, start its validator with --axons {address}@HOST:8091", file=sys.stderr)
    return 0
