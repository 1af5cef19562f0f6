"""Derive the miners of a simulation, the validator's key and all random numbers from one seed."""

import hashlib
import itertools
import random
from collections.abc import Callable
from dataclasses import dataclass

import bittensor_core as core

from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.types import Hotkey

_SS58_FORMAT = 42  # of Bittensor's addresses


@dataclass(frozen=True)
class Participants:
    """The miners of a simulation: a hotkey for each index, and the indices of the hostile ones."""

    hotkeys: tuple[Hotkey, ...]
    hostile: frozenset[int]

    @property
    def honest(self) -> tuple[int, ...]:
        """Indices of the honest miners, in order."""
        return tuple(i for i in range(len(self.hotkeys)) if i not in self.hostile)


def draw_participants(miners: int, hostile: int, seed: int) -> Participants:
    """Make hotkeys (valid addresses without a secret key) for `miners` miners, and draw which are hostile."""
    hotkeys = tuple(Hotkey(core.ss58_encode(_bytes(seed, "miner", i), _SS58_FORMAT)) for i in range(miners))
    chosen = random.Random(derive_seed(seed, "hostile")).sample(range(miners), hostile)  # noqa: S311  (no secret)
    return Participants(hotkeys, frozenset(chosen))


def validator_signer(seed: int) -> Signer:
    """Return the validator's key. It signs the orders of a simulation, as in a real run."""
    return Signer(core.Keypair.create_from_seed(_bytes(seed, "validator")))


def seeded_bytes(seed: int) -> Callable[[int], bytes]:
    """Return a function (size -> bytes) whose bytes derive from `seed`; it replaces the random bytes of a real run."""
    count = itertools.count()
    return lambda size: _bytes(seed, "secret", next(count), size=size)


def derive_seed(seed: int, *what: str | int) -> int:
    """Derive a seed below 2**63 for the purpose that `what` names."""
    return int.from_bytes(_bytes(seed, *what, size=8), "big") >> 1


def _bytes(seed: int, *what: str | int, size: int = 32) -> bytes:
    words = " ".join(map(str, ("fedgpt2 simulate", seed, *what)))
    return hashlib.shake_256(words.encode()).digest(size)
