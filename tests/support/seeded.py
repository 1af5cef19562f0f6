"""Derive the secrets that steer a run from the place where they are stored, so a test gets the same ones every time.

These are the hotkeys that programs create, and a validator's evaluation key, which chooses its audits and held-out
text. The order in which miners get seats or are asked as witnesses is seeded for each test.
Nonces and temporary names stay random: nothing depends on their values.
"""

import hashlib
import random
import re
import secrets
from collections import Counter
from functools import wraps
from types import SimpleNamespace

import numpy as np
import torch
from bittensor.wallet import Wallet

from fedgpt2.run import directory
from fedgpt2.validator.followers import witnesses
from fedgpt2.validator.plan import rotation

_SESSION_FOLDER = re.compile(r".*/pytest-\d+/(popen-gw\d+/)?")
_drawn = Counter()  # by place; a key that is lost must be followed by another
_lots = random.Random(0)  # noqa: S311


def seed_generators():
    """Reset the generators that tests share, so that none depends on those before it."""
    _lots.seed(0)
    random.seed(0)
    np.random.seed(0)
    torch.default_generator.manual_seed(0)


def seed_secrets():
    """Replace their sources in this process, and in those that are forked from it."""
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
    rotation.random = witnesses.random = SimpleNamespace(SystemRandom=lambda: _lots)


def _seed_of(path, more=b""):
    place = _SESSION_FOLDER.sub("", str(path))
    again = bytes(_drawn[place])
    _drawn[place] += 1
    return hashlib.sha256(place.encode(errors="surrogateescape") + more + again).digest()
