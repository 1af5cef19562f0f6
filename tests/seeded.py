"""Derive the secrets that steer a run from the place where they are stored, so a test gets the same ones every time.

These are the hotkeys that programs create, and a validator's evaluation key, which chooses its audits and held-out
text. Nonces and temporary names stay random: nothing depends on their values.
"""

import hashlib
import re
import secrets
from collections import Counter
from functools import wraps

from bittensor.wallet import Wallet

from fedgpt2.validator.run import directory

_SESSION_FOLDER = re.compile(r".*/pytest-\d+/(popen-gw\d+/)?")
_drawn = Counter()  # by place; a key that is lost must be followed by another


def seed_secrets():
    """Replace the two sources in this process, and in those that are forked from it."""
    evaluation_key = directory._evaluation_key

    @wraps(evaluation_key)
    def seeded_key(path, draw, **options):
        file = path / "evaluation.key"
        earlier = file.read_bytes() if file.exists() else b""  # a key that has been revealed is followed by another
        if draw is secrets.token_bytes:
            return evaluation_key(path, lambda _size: _seed_of(file, earlier), **options)
        return evaluation_key(path, draw, **options)

    def seeded_hotkey(wallet, **options):
        return wallet.regenerate_hotkey(seed=_seed_of(wallet.hotkey_file.path), **options)

    directory._evaluation_key = seeded_key
    Wallet.create_new_hotkey = seeded_hotkey


def _seed_of(path, more=b""):
    place = _SESSION_FOLDER.sub("", str(path))
    again = bytes(_drawn[place])
    _drawn[place] += 1
    return hashlib.sha256(place.encode(errors="surrogateescape") + more + again).digest()
