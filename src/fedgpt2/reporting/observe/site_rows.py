"""Collect what screens show of a run's sites: the size that each has declared, and its own validation losses."""

from collections.abc import Mapping, Sequence

from msgspec import Struct

from fedgpt2.protocol.round_record import SiteRecord
from fedgpt2.types import Hotkey


class SiteRow(Struct, frozen=True, kw_only=True):
    """A site. Its losses are on its own held-out rows, in nats per token."""

    hotkey: Hotkey
    sequences: int  # for training, as it has declared them
    share: float  # of these in the sequences of all sites
    only_trains: bool = False  # whether it is known to hold no rows out
    keeps_losses: bool = False  # whether it is known to keep them at home, as in a protected run
    initial_loss: float | None = None  # when it joined
    loss: float | None = None  # the latest since then
    evaluated: int | None = None  # the round after which that was measured


class SiteRows:
    """The newest figures of the sites. Rounds may be added in any order, because earlier ones are read later."""

    def __init__(self) -> None:
        self._newest: tuple[int, Sequence[SiteRecord]] = (0, ())
        self._evaluated: dict[Hotkey, tuple[int, SiteRecord]] = {}
        self._keep_losses = False

    def add(self, number: int, sites: Sequence[SiteRecord], *, has_loss: bool = True) -> None:
        """Add the `RoundRecord.sites` of round `number`. `has_loss`: whether that has a training loss."""
        self._keep_losses |= not has_loss
        if number >= self._newest[0]:
            self._newest = number, sites
        for site in sites:
            earlier = self._evaluated.get(site.hotkey)
            if site.val_loss is not None and (earlier is None or number >= earlier[0]):
                self._evaluated[site.hotkey] = number, site

    def rows(self, declared: Mapping[Hotkey, int], *, is_protected: bool = False) -> list[SiteRow]:
        """Return the sites, the largest first; none in a run without sites.

        `declared`: `RunStart.sites`. If it is empty, as for a run on disk, the newest round says who the sites are.
        """
        self._keep_losses |= is_protected
        _, newest = self._newest
        sizes = declared or {site.hotkey: site.sequences for site in newest}
        records = {site.hotkey: site for site in newest if site.sequences == sizes.get(site.hotkey)}
        total = sum(sizes.values())
        rows = [self._row(hotkey, size, total, records.get(hotkey)) for hotkey, size in sizes.items()]
        return sorted(rows, key=lambda row: (-row.sequences, row.hotkey))

    def _row(self, hotkey: Hotkey, sequences: int, total: int, newest: SiteRecord | None) -> SiteRow:
        number, evaluated = self._evaluated.get(hotkey, (None, None))
        initial = newest.initial_val_loss if newest else None
        if evaluated and (not newest or evaluated.initial_val_loss != initial):  # the site has changed its data since
            number = None
            evaluated = None
        return SiteRow(
            hotkey=hotkey,
            sequences=sequences,
            share=sequences / total,
            only_trains=bool(newest) and not self._keep_losses and initial is None and evaluated is None,
            keeps_losses=self._keep_losses,
            initial_loss=initial,
            loss=evaluated.val_loss if evaluated else None,
            evaluated=number,
        )
