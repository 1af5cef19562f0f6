"""Give each connected miner its one status for a round, and slots to those that get an order. No I/O.

`select` decides from what `suspension`, `rotation` and the planner have concluded from the earlier rounds. The plan of
the round and the audits of the round before are known only later; `Roster` has a method for each.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from fedgpt2.aggregation.base import SMALLEST
from fedgpt2.config import ValidatorConfig
from fedgpt2.errors import NoMinersError
from fedgpt2.ledger.slots import Lease, give_slots
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.ranking.table import Table, distrusted, ranks
from fedgpt2.types import Hotkey, Trust
from fedgpt2.validator.miners.rotation import Stay, choose_seats, choose_trials, slots_for
from fedgpt2.validator.miners.suspension import History

__all__ = ["Known", "Roster", "select"]

_NOT_RELIED_ON = (MinerStatus.LEFT_OUT, MinerStatus.JOINING, MinerStatus.ON_TRIAL, MinerStatus.UNSTEADY)


@dataclass(frozen=True)
class Known:
    """What the earlier rounds tell about the miners."""

    histories: Mapping[Hotkey, History] = field(default_factory=dict)
    table: Table = field(default_factory=Table)
    slow: Collection[Hotkey] = ()  # the planner has found their links too slow
    current: Collection[Hotkey] = ()  # they got the weights of the last round
    joining: Collection[Hotkey] = ()  # the weights may take them many rounds, even if the codecs are not planned
    leases: Sequence[Lease] = ()
    planned: Collection[Hotkey] = ()  # the miners of this round's stored plan, if the round is repeated

    def history(self, hotkey: Hotkey) -> History:
        """Return a miner's history; that of a newcomer if it has none."""
        return self.histories.get(hotkey, History())


@dataclass(frozen=True)
class Roster:
    """The miners of a round."""

    statuses: Mapping[Hotkey, MinerStatus]  # of all connected miners
    slots: Mapping[Hotkey, int]  # of those that get an order, sorted by slot
    leased: Mapping[Hotkey, int] = field(default_factory=dict)  # the leases to renew; a suspended miner keeps its own
    crowded: bool = False  # whether more miners than slots take turns, so that another replaces a suspended one

    def having(self, *statuses: MinerStatus) -> set[Hotkey]:
        """Return the miners with one of these statuses."""
        return {hotkey for hotkey, status in self.statuses.items() if status in statuses}

    @property
    def not_relied_on(self) -> set[Hotkey]:
        """The miners without which a step is possible, but which count when a quarter is taken to be hostile."""
        return self.having(*_NOT_RELIED_ON, *([] if self.crowded else [MinerStatus.SUSPENDED]))

    def with_orders(self, asked: Collection[Hotkey], slow: Collection[Hotkey]) -> "Roster":
        """Return the roster once the miners `asked` have orders. `slow`: the plan has found their links too slow."""
        statuses = dict(self.statuses)
        for hotkey in self.slots:
            status = statuses[hotkey]
            if hotkey in slow and hotkey not in asked:
                statuses[hotkey] = MinerStatus.LEFT_OUT
            elif hotkey in slow and status is MinerStatus.ACTIVE:
                statuses[hotkey] = MinerStatus.UNSTEADY
            elif hotkey not in asked and status in (MinerStatus.ACTIVE, MinerStatus.JOINING):
                statuses[hotkey] = MinerStatus.WAITING
        return replace(self, statuses=statuses, slots={each: self.slots[each] for each in self.slots if each in asked})

    def with_audits(self, doubted: Collection[Hotkey], trust: Mapping[Hotkey, Trust]) -> "Roster":
        """Return the roster with what the audits so far show of the miners on which the round relies."""
        statuses = dict(self.statuses)
        for hotkey in self.having(MinerStatus.ACTIVE):
            if hotkey in doubted:
                statuses[hotkey] = MinerStatus.DISTRUSTED
            elif hotkey in trust and not trust[hotkey].proven:
                statuses[hotkey] = MinerStatus.ON_PROBATION
        return replace(self, statuses=statuses)


class _Places(NamedTuple):
    """Who has which slot."""

    slots: Mapping[Hotkey, int]
    suspended: Collection[Hotkey]
    trials: Collection[Hotkey] = ()


def select(
    config: ValidatorConfig, connected: Sequence[Hotkey], number: int, known: Known, *, everyone: bool = False
) -> Roster:
    """Return the roster of round `number`. `everyone`: the round has failed, so nobody is suspended or left out.

    Raises NoMinersError if all slots are leased to miners that are not connected.
    """
    data, least = config.data, config.round.min_miners
    fast = connected if everyone else _without(known.slow, connected, max(least, len(connected) // 2 + 1))
    leased = {} if data.trial_share else give_slots(known.leases, fast, data.max_slots, number - data.lease)
    candidates = fast if data.trial_share else [*leased]
    if fast and not candidates:
        raise NoMinersError(f"all {data.max_slots} slots are leased to other miners: raise --data.max_slots")

    # after an outage, the few miners that it has spared must not get the model to themselves
    majority = len(candidates) // 2 + 1 if len(candidates) >= SMALLEST else 1
    paused = {hotkey for hotkey in candidates if number <= known.history(hotkey).until and not everyone}
    active = _without(paused, candidates, max(least, majority))
    suspended = set(candidates).difference(active)

    crowded = bool(data.trial_share) and len(fast) > data.max_slots
    seats, trials = _take_turns(config, active, number, known, drawn=everyone) if crowded else (active, [])
    stays = {hotkey: history.stay for hotkey, history in known.histories.items()}
    given = slots_for([*seats, *trials], stays, number, data.max_slots) if data.trial_share else leased
    slots = {hotkey: given[hotkey] for hotkey in sorted(given, key=given.__getitem__) if hotkey not in suspended}

    places, left_out = _Places(slots, suspended, trials), set(connected).difference(fast)
    statuses = {hotkey: _status(config, hotkey, known, places) for hotkey in fast}
    return Roster(statuses | dict.fromkeys(sorted(left_out), MinerStatus.LEFT_OUT), slots, leased, crowded)


def _without(excluded: Collection[Hotkey], miners: Sequence[Hotkey], least: int) -> Sequence[Hotkey]:
    """Return the `miners` that are not `excluded`; all of them if fewer than `least` would be left."""
    others = [hotkey for hotkey in miners if hotkey not in excluded]
    return others if len(others) >= least else miners


def _take_turns(
    config: ValidatorConfig, active: Sequence[Hotkey], number: int, known: Known, *, drawn: bool
) -> tuple[list[Hotkey], list[Hotkey]]:
    """Return the miners that get a seat, and those that get a trial slot; see `rotation`."""
    # the ranking may be a round behind, so a repeated round takes the miners that it had, if they are there
    repeated = not drawn and known.planned and set(known.planned) <= set(active)
    stays: dict[Hotkey, Stay] = {each: known.history(each).stay for each in (known.planned if repeated else active)}
    trials = max(1, int(config.data.trial_share * config.data.max_slots))
    paid = {line.hotkey: line.trusted for line in ranks(known.table) if line.weight}
    seats = choose_seats(stays, paid, number, config.data.max_slots - trials)
    others = {hotkey: stay for hotkey, stay in stays.items() if hotkey not in seats}
    return seats, choose_trials(others, distrusted(known.table, others), number, trials, drawn=drawn)


def _status(config: ValidatorConfig, hotkey: Hotkey, known: Known, places: _Places) -> MinerStatus:
    """Return the first status that applies to a miner which is not left out."""
    if hotkey in places.suspended:
        return MinerStatus.SUSPENDED
    if hotkey not in places.slots:
        return MinerStatus.WAITING
    if hotkey in known.joining or (config.codec.planned and hotkey not in known.current):
        return MinerStatus.JOINING
    if hotkey in places.trials:
        return MinerStatus.ON_TRIAL
    if known.history(hotkey).unsteady or hotkey in known.slow:
        return MinerStatus.UNSTEADY
    return MinerStatus.ACTIVE
