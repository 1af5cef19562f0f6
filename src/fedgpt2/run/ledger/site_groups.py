"""The sites of a run, as its ledger keeps them beside the records. Blocking; the functions raise RunDirectoryError.

A *group* is a set of sites with their data. A changed file, a new site or a departure begins a new one.
"""

from typing import TypeVar

import msgspec
from msgspec import Struct

from fedgpt2.errors import RunDirectoryError
from fedgpt2.protocol.sites import Confirmation, Schedule, Size, Terms
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.types import Hotkey

T = TypeVar("T")

_GROUPS = "site_groups"


class Site(Struct, frozen=True, kw_only=True):
    """A member of a group."""

    hotkey: Hotkey
    size: Size
    joined: int  # the round after which it began to train on this data
    seq_len: int = 0  # see `SiteRequest`
    longest: int = 0  # likewise
    reader: str = ""  # the host's version of the readers when the site declared this data
    is_split_unknown: bool = False  # whether it may have trained on what it now holds out

    @property
    def held_out(self) -> int:
        """The sequences on which it may measure a validation loss."""
        return 0 if self.is_split_unknown else self.size.held_out


class Cooling(Struct, frozen=True, kw_only=True):
    """The last rounds of a run without a length, in which the learning rate decays before its early stop."""

    after: int  # the round after which the validation loss had stopped falling
    end: int  # tokens
    patience: int  # by which that was decided


class Group(Struct, frozen=True, kw_only=True):
    """The sites that train from some round on."""

    sites: tuple[Site, ...]  # the place of each is its slot
    after: int = 0  # the last round before this group
    tokens: int = 0  # trained by then
    epochs: int = 0  # that earlier groups have completed, and that this one need not repeat
    length: int = 0  # the tokens at which `--epochs` ended the run at its last start; 0 without that setting
    has_fixed_length: bool = False  # whether the run began with a typed `--data.seq_len`
    cooling: Cooling | None = None
    terms: Terms | None = None  # with the members only if they share their noise; None in a run of an early release
    schedule: Schedule | None = None  # of a protected run
    confirmations: tuple[Confirmation, ...] = ()  # see `SiteRequest`

    @property
    def sequences(self) -> int:
        """The training sequences of all sites, which make an epoch."""
        return sum(site.size.sequences for site in self.sites)

    @property
    def unit(self) -> str:
        """What the sites of a protected run protect: "person", "record", or both."""
        return " or ".join(sorted({site.size.unit for site in self.sites}))


def read_groups(ledger: Ledger, done: int) -> list[Group]:
    """Return a run's groups up to the one that trains after round `done`; none before round 1, or without sites."""
    return [group for group in _groups(ledger) if group.after <= done] if done else []


def store_group(ledger: Ledger, group: Group) -> None:
    """Store a group in place of all that would begin with it or later."""
    earlier = [each for each in _groups(ledger) if each.after < group.after]
    ledger.set_meta({_GROUPS: msgspec.json.encode([*earlier, group]).decode()})


def read_site_losses(ledger: Ledger, number: int) -> dict[Hotkey, float]:
    """Return each site's validation loss of the weights after round `number`; 0 stands for the initial weights."""
    return _read(ledger, _losses_key(number), dict[Hotkey, float]) or {}


def store_site_losses(ledger: Ledger, number: int, losses: dict[Hotkey, float]) -> None:
    """Store what `read_site_losses` returns."""
    ledger.set_meta({_losses_key(number): msgspec.json.encode(losses).decode()})


def _groups(ledger: Ledger) -> list[Group]:
    return _read(ledger, _GROUPS, list[Group]) or []


def _losses_key(number: int) -> str:
    return f"site_losses {number}"


def _read(ledger: Ledger, key: str, kind: type[T]) -> T | None:
    text = ledger.meta(key)
    try:
        return None if text is None else msgspec.json.decode(text, type=kind)
    except msgspec.DecodeError as error:
        raise RunDirectoryError(f"the ledger's {key} are damaged: {error}; restore it from a backup") from error
