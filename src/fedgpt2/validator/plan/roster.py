"""Which miners may get an order in a round, and which status does each connected miner have in it? No I/O.

`select` reads the states of `membership`, and lets miners take turns if there are too few slots (`rotation`). Newcomers
may be `queued` for their download, and a miner that returns after failed audits gets a retrial. The plan of the round
and the audits of the round before are known only later; `Roster` has a method for each.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import takewhile

from fedgpt2.config import ValidatorConfig
from fedgpt2.errors import NoMinersError
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.run.ledger.slots import Lease, give_slots
from fedgpt2.types import Hotkey, Trust
from fedgpt2.validator.plan.membership import NEWCOMERS, Member, Membership, Weights
from fedgpt2.validator.plan.quorum import Quorum, is_safe
from fedgpt2.validator.plan.rotation import choose_seats, choose_trials, slots_for
from fedgpt2.validator.ranking.table import Table, distrusted, doubts_in, ranks

_RELIED_ON = (MinerStatus.ACTIVE, MinerStatus.ON_PROBATION, MinerStatus.DISTRUSTED)
_PAUSED = (MinerStatus.SUSPENDED, MinerStatus.LEFT_OUT)
DOWNLOADS = 2  # at a time, so that one on a slow link does not leave the uplink idle


@dataclass(frozen=True)
class Known:
    """What is known of the miners before a round."""

    membership: Membership = field(default_factory=Membership)
    table: Table = field(default_factory=Table)
    own: Collection[Hotkey] = ()  # the operator's
    awaited: Collection[Hotkey] = ()  # the round waits for their weights, even if they are new
    leases: Sequence[Lease] = ()
    planned: Collection[Hotkey] = ()  # the miners of this round's stored plan, if the round is repeated


@dataclass(frozen=True)
class Roster:
    """The status of every connected miner in one round, and the slots of those that get an order."""

    members: Mapping[Hotkey, Member]  # all connected miners
    statuses: Mapping[Hotkey, MinerStatus]  # of the same; the slots, the plan and the audits refine their states
    slots: Mapping[Hotkey, int]  # of those that get an order, sorted by slot
    own: Collection[Hotkey] = ()
    leased: Mapping[Hotkey, int] = field(default_factory=dict)  # the leases to renew; a suspended miner keeps its own
    crowded: bool = False  # whether more miners than slots take turns, so that another replaces a paused one

    def having(self, *statuses: MinerStatus) -> set[Hotkey]:
        """Return the miners with one of these statuses."""
        return {hotkey for hotkey, status in self.statuses.items() if status in statuses}

    @property
    def not_relied_on(self) -> set[Hotkey]:
        """The miners that are new, often late, suspended or left out, for which a round waits little or not at all.

        They still count in the number of which a quarter may be hostile. If the round is `crowded`, suspended and
        left-out miners are not included, because others replace them.
        """
        return self.having(*NEWCOMERS, MinerStatus.UNSTEADY, *(() if self.crowded else _PAUSED))

    @property
    def missed(self) -> set[Hotkey]:
        """The miners whose last order brought no admitted answer."""
        return {hotkey for hotkey, member in self.members.items() if member.stay.misses}

    def is_safe(self, group: Collection[Hotkey]) -> bool:
        """Whether hostile miners, at most a quarter of all that have worked, cannot be the majority of `group`."""
        counted = self.not_relied_on.union(self.slots)
        return is_safe(group, self.own, sum(self.members[hotkey].stay.admitted > 0 for hotkey in counted))

    def quorum(self, rule: str) -> Quorum:
        """Return the counts of miners that decide how many answers a step needs under the aggregation `rule`.

        An honest majority of the *voters* must answer: the active miners with an order. If hostile ones could be most
        of these, miners that are often late vote too, and without a host so do those that return. Newcomers vote only
        if there is nobody else.
        """
        voters = self.having(*_RELIED_ON).intersection(self.slots)
        if not self.is_safe(voters):
            untried = {
                hotkey for hotkey in self.having(*NEWCOMERS) if self.own or not self.members[hotkey].stay.admitted
            }
            voters = self.slots.keys() - untried or set(self.slots)
        return Quorum(rule, miners=len(self.not_relied_on.union(self.slots)), voters=len(voters))

    def without(self, waiting: Collection[Hotkey]) -> "Roster":
        """Return a copy in which the `waiting` miners have no slot, and count neither for safety nor for the quorum."""
        slots = {hotkey: slot for hotkey, slot in self.slots.items() if hotkey not in waiting}
        statuses = {key: MinerStatus.WAITING if key in waiting else each for key, each in self.statuses.items()}
        return replace(self, statuses=statuses, slots=slots)

    def with_orders(
        self, asked: Collection[Hotkey], left_out: Collection[Hotkey], outside: Collection[Hotkey] = ()
    ) -> "Roster":
        """Return a copy in which only the `asked` miners have a slot.

        Of those that lose theirs, the `left_out` ones get that status, active ones are waiting, and the rest keep their
        status. Active ones that are `outside` the best group are on trial again, so the round does not rely on them.
        """
        statuses = dict(self.statuses)
        statuses |= dict.fromkeys(self.having(MinerStatus.ACTIVE).intersection(outside, asked), MinerStatus.ON_TRIAL)
        for hotkey in self.slots.keys() - set(asked):
            if hotkey in left_out:
                statuses[hotkey] = MinerStatus.LEFT_OUT
            elif statuses[hotkey] is MinerStatus.ACTIVE:
                statuses[hotkey] = MinerStatus.WAITING
        return replace(self, statuses=statuses, slots={each: self.slots[each] for each in self.slots if each in asked})

    def with_audits(self, doubted: Collection[Hotkey], trust: Mapping[Hotkey, Trust]) -> "Roster":
        """Return a copy that marks active miners as distrusted if `doubted`, or else on probation if not yet proven."""
        statuses = dict(self.statuses)
        for hotkey in self.having(MinerStatus.ACTIVE):
            if hotkey in doubted:
                statuses[hotkey] = MinerStatus.DISTRUSTED
            elif hotkey in trust and not trust[hotkey].proven:
                statuses[hotkey] = MinerStatus.ON_PROBATION
        return replace(self, statuses=statuses)


def select(
    config: ValidatorConfig, connected: Sequence[Hotkey], number: int, known: Known, *, everyone: bool = False
) -> Roster:
    """Return the status of each connected miner in a round, and the slots of those that may get an order.

    `config`: the resolved settings.
    `connected`: all miners that can be reached.
    `number`: the round.
    `known`: their states, ranks and leases.
    `everyone`: the last attempt at the round has failed, so nobody is suspended or left out.

    Raises NoMinersError if all slots are leased to miners that are not connected.
    """
    data = config.data
    membership = known.membership
    present = set(connected)
    members = {key: membership.member(key, present, recall=everyone) for key in connected}
    wanted = _without(MinerStatus.LEFT_OUT, connected, members)
    # a host makes its group safe by leaving out more miners, if need be all
    if len(wanted) < config.round.min_miners or not (known.own or is_safe(wanted, known.own, len(connected))):
        members |= {key: membership.member(key, recall=True) for key in present.difference(wanted)}
        wanted = list(connected)

    leased = {} if data.trial_share else give_slots(known.leases, wanted, data.max_slots, number - data.lease)
    candidates = wanted if data.trial_share else [*leased]
    if wanted and not candidates:
        raise NoMinersError(f"all {data.max_slots} slots are leased to other miners: raise --data.max_slots")
    ready = _without(MinerStatus.SUSPENDED, candidates, members)
    # after an outage, the few miners that it has spared must not get the model to themselves
    n_miners = len(candidates) + len(connected) - len(wanted)
    if len(ready) < config.round.min_miners or not is_safe(ready, known.own, n_miners):
        members |= {key: membership.member(key, recall=True) for key in set(candidates).difference(ready)}
        ready = candidates

    crowded = bool(data.trial_share) and len(wanted) > data.max_slots
    seats, trials = _take_turns(config, ready, number, members, known, drawn=everyone) if crowded else (ready, [])
    given = leased
    if data.trial_share:
        stays = {hotkey: member.stay for hotkey, member in membership.members.items()}
        given = slots_for([*seats, *trials], stays, number, data.max_slots)
    slots = {hotkey: given[hotkey] for hotkey in sorted([*seats, *trials], key=given.__getitem__)}

    statuses = {}
    for hotkey, member in members.items():
        status = member.status
        if status is MinerStatus.JOINING and hotkey in known.awaited:
            status = MinerStatus.ACTIVE
        if hotkey not in slots and status not in _PAUSED:
            status = MinerStatus.WAITING
        elif hotkey in trials and status is not MinerStatus.JOINING:
            status = MinerStatus.ON_TRIAL
        statuses[hotkey] = status
    return Roster(members, statuses, slots, known.own, leased, crowded)


def _without(paused: MinerStatus, miners: Sequence[Hotkey], members: Mapping[Hotkey, Member]) -> list[Hotkey]:
    return [hotkey for hotkey in miners if members[hotkey].status is not paused]


def _take_turns(
    config: ValidatorConfig,
    ready: Sequence[Hotkey],
    number: int,
    members: Mapping[Hotkey, Member],
    known: Known,
    *,
    drawn: bool,
) -> tuple[list[Hotkey], list[Hotkey]]:
    """Choose among more `ready` miners than slots: return those with a regular slot, and those with a trial slot.

    `drawn`: the last attempt at round `number` has failed, so the trials are drawn anew.
    """
    # the ranking may be a round behind, so a repeated round takes the miners that it had, if they are there
    repeated = not drawn and known.planned and set(known.planned) <= set(ready)
    stays = {each: members[each].stay for each in (known.planned if repeated else ready)}
    trials = max(1, int(config.data.trial_share * config.data.max_slots))
    paid = {line.hotkey: line.trusted for line in ranks(known.table) if line.weight}
    seats = choose_seats(stays, paid, number, config.data.max_slots - trials)
    others = {hotkey: stay for hotkey, stay in stays.items() if hotkey not in seats}
    return seats, choose_trials(others, distrusted(known.table, others), number, trials, drawn=drawn)


def queued(miners: Sequence[ConnectedMiner], membership: Membership, min_miners: int) -> Collection[Hotkey]:
    """Return those of the connected `miners` that get no order yet, because others download the complete weights.

    A host at home sends them to two at a time. Its uplink is the limit, so all together would take as long. But the
    first could then work only with the last, and no download would show the speed of a miner's own link.

    Nobody waits in a run without a host, or with a mirror, or if fewer than `min_miners` would be left.
    """
    if membership.rules.mirror or not any(miner.is_host for miner in miners):
        return ()
    connected = {miner.hotkey for miner in miners}
    members = {miner.hotkey: membership.member(miner.hotkey, connected) for miner in miners if not miner.loopback}
    lacking = [
        hotkey
        for hotkey, member in members.items()
        if member.status is MinerStatus.JOINING and membership.weights(member) is Weights.NONE
    ]
    # those that have begun go on; the others follow in the order of their arrival, and then those that had their trial
    lacking.sort(key=lambda key: (not members[key].has_begun, members[key].exclusions))
    room = max(DOWNLOADS, min_miners - (len(miners) - len(lacking)))
    return lacking[room:]


def is_on_retrial(
    hotkey: Hotkey, member: Member, table: Table, records_after: Callable[[int], Iterable[RoundRecord]]
) -> bool:
    """Whether a miner has returned after it was left out, and has not failed two checks in a row since.

    Checks never age, and only further ones restore a miner's trust, for which it needs orders. While its trust is 0,
    these have one sequence, and its answers no weight. Blocking.

    An honest miner that streams fails a single check now and then, most of all with an order of one sequence.

    `hotkey`, `member`: the miner, and its state.
    `table`: the ranking, which may be some rounds behind.
    `records_after`: yields the records of the rounds after a given one.
    """
    if not member.returned_in:
        return False
    if hotkey in doubts_in(table).passing or table.round < member.returned_in:
        return True
    ranked = takewhile(lambda record: record.round <= table.round, records_after(member.returned_in - 1))
    return sum(check.hotkey == hotkey for record in ranked for check in record.evidence.checks or ()) < 2
