"""Collect the totals of a run for consoles and reports: the losses so far, and the results of each miner."""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import count

from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.round_record import MinerRecord, RoundRecord
from fedgpt2.reporting.observe.observer import RunStart
from fedgpt2.reporting.observe.recent_notices import Notices
from fedgpt2.reporting.observe.view import RunView
from fedgpt2.run.rounds_file import MinerResult, RoundLosses
from fedgpt2.types import Hotkey

_NOTICES = 4


@dataclass
class MinerStats:
    """Totals of one miner; `axon` is its address."""

    axon: str
    hotkey: str = ""
    statuses: Counter[str] = field(default_factory=Counter)
    reasons: Counter[str] = field(default_factory=Counter)
    tokens: int = 0  # assigned in the rounds in which its contribution was admitted
    bytes_down: int = 0
    bytes_up: int = 0
    seconds: float = 0.0  # from its last order until its answer was complete
    weight: float = 0.0  # sum over the rounds of its share in the aggregate
    last: MinerRecord | None = None
    now: str = ""  # its result in the run's last round, or why it had no order
    verified: int | None = None  # tokens since round 1; None if they are not counted

    def add(self, record: MinerRecord) -> None:
        """Add the miner's record of one round."""
        self.hotkey, self.last, self.seconds = record.hotkey, record, record.seconds
        self.now = record.status
        self.add_to_totals(record)

    def add_to_totals(self, record: MinerRecord | MinerResult) -> None:
        """Count the result of one order."""
        self.verified = record.verified_tokens
        self.statuses[record.status] += 1
        if record.reason is not None:
            self.reasons[record.reason] += 1
        self.tokens += record.tokens if record.status == "admitted" else 0
        self.weight += record.weight
        self.bytes_down += record.bytes_down
        self.bytes_up += record.bytes_up

    def add_earlier(self, earlier: "MinerStats") -> None:
        """Add the same miner's totals from before a restart."""
        self.statuses += earlier.statuses
        self.reasons += earlier.reasons
        self.tokens += earlier.tokens
        self.weight += earlier.weight
        self.bytes_down += earlier.bytes_down
        self.bytes_up += earlier.bytes_up
        if self.last is None:
            self.verified = earlier.verified


def totals_of(results: Iterable[MinerResult]) -> list[MinerStats]:
    """Add up the results of orders by miner; each miner gets its latest address."""
    totals: dict[str, MinerStats] = {}
    for result in results:
        if result.hotkey not in totals:
            totals[result.hotkey] = MinerStats(result.axon, result.hotkey)
        totals[result.hotkey].axon = result.axon
        totals[result.hotkey].add_to_totals(result)
    return list(totals.values())


@dataclass
class Board(RunView):
    """The view with all losses, the totals of each miner, and the last notices."""

    train: list[tuple[int, float]] = field(default_factory=list)
    held_out: list[tuple[int, float]] = field(default_factory=list)
    miners: dict[str, MinerStats] = field(default_factory=dict)  # by axon
    tokens: int = 0
    bytes_down: int = 0
    bytes_up: int = 0
    kept: int = 0  # rounds without an optimizer step
    notices: Notices = field(default_factory=lambda: Notices(_NOTICES))

    @property
    def places(self) -> dict[str, int]:
        """The miners' places by hotkey, once the run is over."""
        return {hotkey: place for place, hotkey in enumerate(self.end.verified_tokens, 1)} if self.end else {}

    def started(self, start: RunStart) -> None:
        """Store the data of the run; miners are listed in the order of `start.axons`."""
        super().started(start)
        self.notices.set_reader(among_friends=start.among_friends)
        for axon in start.axons:
            self.miners.setdefault(axon, MinerStats(axon, start.hotkeys.get(axon, "")))

    def round_done(self, record: RoundRecord) -> None:
        """Add a round to the totals."""
        super().round_done(record)
        if record.train_loss is not None:
            self.train.append((record.round, record.train_loss))
        if record.val_loss is not None:
            self.held_out.append((record.round, record.val_loss))
        self.tokens += record.tokens
        self.bytes_down += record.bytes.down
        self.bytes_up += record.bytes.up
        self.kept += not record.applied
        roster: dict[Hotkey, MinerStatus] = record.roster or {}
        for known in self.miners.values():
            status = roster.get(Hotkey(known.hotkey))
            known.now = status.words if status else "no order"
            if self.present is not None and known.hotkey not in self.present:
                known.now = "away"
        recalled = {known.hotkey: known for known in self.miners.values() if known.last is None}
        for miner in record.miners:
            row = self.miners.setdefault(miner.axon, MinerStats(miner.axon))
            row.add(miner)
            moved = recalled.get(miner.hotkey)
            if moved and moved.last is None:  # it had another address before the restart
                row.add_earlier(self.miners.pop(moved.axon))

    def miners_connected(self, hotkeys: Collection[Hotkey]) -> None:
        """Drop the notices that these miners have left."""
        super().miners_connected(hotkeys)
        self.notices.drop_absences(hotkeys)

    def ranks(self) -> dict[str, int]:
        """Return the miners' ranks by axon, no two of them equal.

        A record ranks only the miners that had an order. The others get the free ranks, in the order of their last one.
        """
        ranks = {miner.axon: miner.rank for miner in (self.last.miners if self.last else ()) if miner.rank}
        taken = set(ranks.values())
        free = (rank for rank in count(1) if rank not in taken)
        before = {axon: known.last.rank for axon, known in self.miners.items() if known.last and known.last.rank}
        for axon in sorted(before, key=before.__getitem__):
            if axon not in ranks:
                ranks[axon] = next(free)
        return ranks

    def recall_miners(self, earlier: Iterable[MinerStats]) -> None:
        """Add the miners' totals from before a restart, so that all columns count the whole run."""
        by_hotkey = {known.hotkey: known for known in self.miners.values()}
        for totals in earlier:
            row = by_hotkey.get(totals.hotkey) or self.miners.setdefault(totals.axon, MinerStats(totals.axon))
            if row.hotkey in ("", totals.hotkey):  # otherwise another miner has its address now
                row.hotkey = totals.hotkey
                row.add_earlier(totals)
            self.bytes_down += totals.bytes_down
            self.bytes_up += totals.bytes_up

    def recall(self, earlier: Sequence[RoundLosses]) -> None:
        """Put the losses from before a restart in front of the others."""
        self.train[:0] = [(each.round, each.train_loss) for each in earlier if each.train_loss is not None]
        self.held_out[:0] = [(each.round, each.val_loss) for each in earlier if each.val_loss is not None]
        self.held_out.sort()
        for each in earlier:
            self.site_rows.add(each.round, each.sites)
        if earlier and earlier[0].initial_val_loss is not None:
            self.initial_loss = earlier[0].initial_val_loss

    def evaluated_at_stop(self, number: int, loss: float) -> None:
        """Add a validation loss that was measured at a stop."""
        self.held_out = sorted({*self.held_out, (number, loss)})
        super().evaluated_at_stop(number, loss)

    def notice(self, line: str) -> None:
        """Store the notice; only the newest ones are kept."""
        self.notices.append(line)

    def explain(self, line: str) -> None:
        """Store the line as a notice, unless the run is among friends."""
        self.notices.explain(line)
