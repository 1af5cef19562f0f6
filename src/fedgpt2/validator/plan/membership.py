"""In which state is each miner? The records of the rounds change it by `TRANSITIONS`. No I/O.

Orders, quorum, time limit, the change to direct rounds and the screens all read these states, through `roster`.

    state      order  the round waits for it
    joining    yes    no: it downloads the weights, over as many rounds as that takes
    on trial   yes    briefly: it has the weights, but has not answered since
    active     yes    yes
    unsteady   yes    briefly: it has delayed 2 of its last 6 rounds
    suspended  no     it has harmed 2 of its last 6 rounds; for 3 rounds, then 15, and each later time 31
    left out   no     the planner does without it, see below; for 10 minutes, then 4 times as long each time

These times are sums of the rounds' seconds, and no miner is left out for more than a day at a time. A suspension lasts
3 rounds again after 62 rounds without one, and always in streaming rounds.

`lineup` decides who is left out. Besides the planner, only a host that cannot begin checked rounds leaves miners out:
all others (`direct.py`).

A miner that cannot stream is not left out for that, but *waits* while the run streams (`cannot_stream`).

The miner joins again when its pause ends, when one that worked beside it leaves, or when the host has become slower.
All return when a round has failed, would have too few miners, or could have a hostile majority without a host (`select`
in `roster.py`).

An answer that is missing or late delays a round, whoever is at fault. It also harms the round, unless the planner can
help by a smaller order: then it does so from the third miss in a row, and in streaming rounds, which wait only while
the others have work, from the 127th. Waiting for a turn at a miner that works for other runs does no harm. But anyone
can say that it is busy, so a long wait counts as a delay.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Literal

from fedgpt2.errors import Reason
from fedgpt2.protocol.messages import MAX_UPDATES
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.round_record import MinerRecord, RoundRecord
from fedgpt2.types import Hotkey
from fedgpt2.validator.plan.rotation import Stay
from fedgpt2.validator.plan.workload import OVERTIME, got_weights, late_after, quarter


class Event(Enum):
    """What a round shows of a miner."""

    ANSWERED = auto()
    ANSWERED_BUT_OFTEN_LATE = auto()
    MISSED = auto()  # its answer was not admitted
    MISSED_AND_OFTEN_LATE = auto()
    HARMED_OFTEN = auto()
    LACKS_WEIGHTS = auto()  # in a run whose rounds need not wait for a download
    NEEDS_WAITING = auto()  # it cannot get the weights unless the rounds wait, and the planner has kept it
    SLOWS_RUN = auto()
    PAUSE_ENDED = auto()


class Weights(Enum):
    """Which weights a miner has before a round. `Membership.weights` decides that for the whole planner."""

    CURRENT = auto()  # It got those of the last round.
    RECENT = auto()  # It has missed some rounds, and can catch up by their updates.
    NONE = auto()  # It needs the complete weights.


_WITH_AN_ORDER = {
    Event.ANSWERED: MinerStatus.ACTIVE,
    Event.ANSWERED_BUT_OFTEN_LATE: MinerStatus.UNSTEADY,
    Event.HARMED_OFTEN: MinerStatus.SUSPENDED,
    Event.LACKS_WEIGHTS: MinerStatus.JOINING,
    Event.SLOWS_RUN: MinerStatus.LEFT_OUT,
}
TRANSITIONS: Mapping[MinerStatus, Mapping[Event, MinerStatus]] = {
    MinerStatus.JOINING: _WITH_AN_ORDER
    | {
        Event.MISSED: MinerStatus.ON_TRIAL,
        Event.MISSED_AND_OFTEN_LATE: MinerStatus.ON_TRIAL,
        Event.NEEDS_WAITING: MinerStatus.ACTIVE,
    },
    MinerStatus.ON_TRIAL: _WITH_AN_ORDER,
    MinerStatus.ACTIVE: _WITH_AN_ORDER | {Event.MISSED_AND_OFTEN_LATE: MinerStatus.UNSTEADY},
    MinerStatus.UNSTEADY: _WITH_AN_ORDER | {Event.MISSED: MinerStatus.ACTIVE},
    MinerStatus.SUSPENDED: {Event.PAUSE_ENDED: MinerStatus.UNSTEADY, Event.SLOWS_RUN: MinerStatus.LEFT_OUT},
    MinerStatus.LEFT_OUT: {Event.PAUSE_ENDED: MinerStatus.JOINING},
}
"""State -> event -> next state. An event that a state does not list leaves it as it is."""

NEWCOMERS = (MinerStatus.JOINING, MinerStatus.ON_TRIAL)

Cause = Literal["device", "link", "other"]
"""Why a miner has missed an order: it was still computing, its transfers took too long, or it failed otherwise."""

_MEMORY = 6  # a miner is judged by its last 6 rounds with an order
_TOO_OFTEN = 2  # of these rounds
_SUSPENSIONS = (3, 15, 31)  # length of a miner's first, second and each later one, in rounds
_FORGIVEN = 62  # a suspension that begins more than so many rounds after the last one counts as the first again
_FIRST_PAUSE = 600.0  # seconds for which a miner is left out
_PAUSE_GROWTH = 4  # each trial of `train` costs two checkpoints and a download of the weights
_MAX_PAUSE = 86_400.0
_SLOWED = 0.8  # of the speed that the host had when a miner was left out; below it, that miner is tried again
TRIAL_SECONDS = 20.0  # before a newcomer is judged; its first order also allocates memory and loads libraries
TRIAL_ROUNDS = 3
_PATIENCE = 2 * MAX_UPDATES  # rounds for a download; the weights that it began with may be replaced meanwhile
_SLOW = frozenset({None, Reason.LATE, Reason.TIMED_OUT, Reason.UNREACHABLE, Reason.CUT_OFF})  # or away; None: admitted
_LAST_MOMENT = 0.8  # an answer after this fraction of the time limit is late
_PROGRESS = 8 << 20  # bytes in a round; a miner that receives fewer may only pretend to (buffers on the way hold some)


@dataclass(frozen=True)
class Rules:
    """The settings of a run that decide when an answer is late, and whether rounds wait for a download."""

    deadline: float | None = None  # seconds of a round; None: no answer is late, as in simulations
    updates: bool = False  # whether the complete weights last, so that a miner can receive them over several rounds
    mirror: bool = False  # whether miners can get them from a mirror
    downloads_outlast: bool = False  # whether no round waits for a download; see `downloads_outlast_rounds`
    adapts: bool = False  # whether the planner chooses the miners


@dataclass(frozen=True)
class Member:
    """A miner's state, and what its next events depend on. Times are seconds by `Membership.seconds`."""

    status: MinerStatus = MinerStatus.ACTIVE
    since: tuple[int, float] = (0, 0.0)  # the round and the time from which it has had that status
    harms: tuple[bool, ...] = ()  # for each of its last rounds with an order: whether it harmed the round
    delays: tuple[bool, ...] = ()  # the same: whether it harmed or delayed it
    missed: int = 0  # its last orders in a row without an admitted answer, though it had the weights
    missing_since: float = 0.0  # the beginning of the first of them
    cause: Cause = "device"  # of the last of them
    downloads: int = 0  # orders in which it was still receiving the weights, less those with an answer since
    weights_of: int = 0  # This is the last round whose weights it got; `Membership.weights` interprets it.
    ordered_at: float = -1.0  # the end of its last round with an order; negative before the first
    suspensions: int = 0
    suspended_until: int = 0  # a round
    exclusions: int = 0  # how often it was left out
    left_out_until: float = 0.0
    why: str = ""  # it is left out
    beside: tuple[Hotkey, ...] = ()  # the miners that worked when it was left out; it may replace one that leaves
    stay: Stay = field(default_factory=Stay)
    returned_in: int = 0  # the round in which its last time left out has ended; 0 if there was none
    host_speed: float = 0.0  # `Membership.host_speed` when it was left out

    @property
    def has_begun(self) -> bool:
        """Whether it has had an order in its present status."""
        return self.stay.last >= max(1, self.since[0])

    @property
    def has_stopped(self) -> bool:
        """Whether it has worked, but has missed an order and also the next, which was sized for a slower miner."""
        return self.stay.admitted > 0 and self.missed >= _TOO_OFTEN

    def on(self, event: Event, number: int, seconds: float) -> "Member":
        """Return the member with the status to which `event` leads.

        Only a change of status resets `since`, to round `number` and the time `seconds`.
        """
        status = TRANSITIONS[self.status].get(event, self.status)
        return self if status is self.status else replace(self, status=status, since=(number, seconds))


@dataclass
class Membership:
    """The state of every miner of a run. It follows from the records of the rounds, so it survives a restart."""

    rules: Rules = field(default_factory=Rules)
    members: dict[Hotkey, Member] = field(default_factory=dict)
    round: int = 0  # the last one that was added
    seconds: float = 0.0  # of all rounds; a restarted validator finds the same, which a clock would not give it
    is_streaming: bool = False  # whether the last round was
    host: Hotkey | None = None  # the miner of the direct rounds
    host_speed: float = 0.0  # its tokens a second in the last of them

    def member(self, hotkey: Hotkey, connected: Collection[Hotkey] | None = None, *, recall: bool = False) -> Member:
        """Return a miner's state in the next round, without storing it.

        A suspension or a time left out may have ended, and a miner that must first download the weights is joining.
        `connected`: all connected miners. One that is left out returns if a miner that worked in its place has gone.
        `recall`: end the miner's suspension or its time left out now.
        """
        number = self.round + 1
        member = self.members.get(hotkey, Member())
        if member.status is MinerStatus.SUSPENDED:
            recall |= number > member.suspended_until
        elif member.status is MinerStatus.LEFT_OUT:
            has_vacancy = connected is not None and any(other not in connected for other in member.beside)
            has_slowed = self.host_speed < _SLOWED * member.host_speed
            recall |= has_vacancy or has_slowed or self.seconds >= member.left_out_until
            member = replace(member, returned_in=number) if recall else member
        if recall:
            member = member.on(Event.PAUSE_ENDED, number, self.seconds)

        is_behind = self._has_updates and self.weights(member) is not Weights.CURRENT
        is_new = self.rules.adapts and self.round > 0 and hotkey not in self.members
        if is_behind or is_new:
            return member.on(Event.LACKS_WEIGHTS, number, self.seconds)
        if not (self._has_updates or self.host) and self.has_had_time(member, trials=2):
            return member.on(Event.NEEDS_WAITING, number, self.seconds)
        return member

    def weights(self, member: Member) -> Weights:
        """Return which weights a miner has before the next round.

        Those from before a time left out do not count, because the run may have kept no updates meanwhile.
        """
        if member.weights_of == self.round > 0:
            return Weights.CURRENT
        too_old = max(0, member.returned_in - 1, self.round - MAX_UPDATES)
        return Weights.RECENT if member.weights_of > too_old else Weights.NONE

    def has_had_time(self, member: Member, trials: int = 1) -> bool:
        """Whether a miner has had its status for `trials` times 3 rounds and 20 seconds, and an order in that time."""
        number, seconds = member.since
        is_present = member.ordered_at >= seconds
        return (
            is_present
            and self.round + 1 - number >= trials * TRIAL_ROUNDS
            and self.seconds - seconds >= trials * TRIAL_SECONDS
        )

    def keeps_failing(self, member: Member) -> bool:
        """Whether a miner has missed its orders, or failed to download the weights, for so long that it should go."""
        if member.status is MinerStatus.JOINING and self._has_updates:
            return self.round - member.since[0] > _PATIENCE >= self.round - member.stay.last
        if member.status is MinerStatus.JOINING:  # each round's download begins anew
            return member.downloads >= TRIAL_ROUNDS and self.has_had_time(member)
        return member.missed >= TRIAL_ROUNDS and self.seconds - member.missing_since >= TRIAL_SECONDS

    @property
    def _has_updates(self) -> bool:
        return self.rules.downloads_outlast or self.is_streaming

    @property
    def has_newcomers(self) -> bool:
        """Whether a miner is on trial, or probably still downloads the weights."""
        for member in self.members.values():
            rounds = _PATIENCE if member.status is MinerStatus.JOINING else 0
            if member.status in NEWCOMERS and self.round - member.stay.last <= rounds:
                return True
        return False

    def why_left_out(self, hotkey: Hotkey) -> str:
        """Say why a miner is left out, and when it is tried again; empty if it is not."""
        member = self.members.get(hotkey, Member())
        if member.status is not MinerStatus.LEFT_OUT:
            return ""
        minutes = math.ceil(max(1.0, member.left_out_until - self.seconds) / 60)
        return f"{member.why} (the next trial is in about {minutes} min)"

    def seconds_alone(self) -> float:
        """Return the seconds since the last order of a miner that is neither the host nor left out; inf if none is."""
        others = [each for key, each in self.members.items() if key != self.host]
        times = [each.ordered_at for each in others if each.status is not MinerStatus.LEFT_OUT]
        return self.seconds - max(times, default=-math.inf)

    def add(self, record: RoundRecord, seconds: float) -> None:
        """Update the states of the miners by the record of a round, which took `seconds`."""
        working = [each.hotkey for each in record.miners if each.admitted and each.hotkey != self.host]
        left_out = record.plan.left_out if record.plan else {}
        for hotkey, why in left_out.items():
            if self.member(hotkey).status is not MinerStatus.LEFT_OUT:  # Each record repeats the earlier ones.
                self.leave_out(hotkey, why, working)
        limits = _Limits.of(record, self.rules.deadline)
        for miner in record.miners:
            if miner.hotkey not in left_out:
                member = self._after_order(self.member(miner.hotkey, recall=True), miner, record, limits)
                self.members[miner.hotkey] = replace(member, ordered_at=self.seconds + seconds)
        self.round = record.round
        self.seconds += seconds
        self.is_streaming = bool(record.plan and record.plan.streaming)
        if record.is_direct:
            self.host = record.miners[0].hotkey

    def leave_out(self, hotkey: Hotkey, why: str, working: Sequence[Hotkey] = ()) -> None:
        """Give a miner no orders for 10 minutes, or 4 times as long as the last time, up to a day; forget its misses.

        `why`: the reason to show.
        `working`: the miners that go on. The miner returns early if one of them disconnects.
        If the miner is already left out, its pause goes on, and only those in `working` can still bring it back.
        """
        member = self.member(hotkey)
        if member.status is MinerStatus.LEFT_OUT:
            self.close_vacancies(hotkey, working)
            return
        pause = min(_FIRST_PAUSE * _PAUSE_GROWTH**member.exclusions, _MAX_PAUSE)
        self.members[hotkey] = replace(
            member.on(Event.SLOWS_RUN, self.round + 1, self.seconds),
            harms=(),
            delays=(),
            missed=0,
            downloads=0,
            exclusions=member.exclusions + (pause < _MAX_PAUSE),
            left_out_until=self.seconds + pause,
            why=why,
            beside=tuple(working),
            host_speed=self.host_speed,
        )

    def close_vacancies(self, hotkey: Hotkey, connected: Collection[Hotkey]) -> None:
        """Note that a left-out miner is not wanted in the place of those that are no longer `connected`.

        It would otherwise be recalled in every round. No record shows this, so after a restart it is weighed once more.
        """
        if member := self.members.get(hotkey):
            self.members[hotkey] = replace(member, beside=tuple(each for each in member.beside if each in connected))

    def _after_order(self, member: Member, miner: MinerRecord, record: RoundRecord, limits: "_Limits") -> Member:
        number = record.round
        is_streaming = bool(record.plan and record.plan.streaming)
        may_download = self.rules.downloads_outlast or is_streaming or member.status in NEWCOMERS
        lacks_weights = may_download and miner.reason == Reason.TIMED_OUT and not miner.sent
        # where rounds wait for a download, it does harm, but brings no suspension while it makes progress
        is_receiving = self.rules.updates and still_receiving(
            miner.reason, miner.sent, miner.bytes_down, mirror=self.rules.mirror
        )
        if number - member.stay.last > _PATIENCE:  # it has been away, so its download begins anew
            member = replace(member, since=(number, self.seconds))
        harm, delay = _conduct(member, miner, record, limits)
        if lacks_weights:
            harm = member.downloads >= _PATIENCE
        is_miss = not (miner.admitted or lacks_weights or miner.reason in (Reason.BUSY, Reason.CANCELLED))
        member = replace(
            member,
            harms=(*member.harms, harm)[-_MEMORY:],
            delays=(*member.delays, harm or delay)[-_MEMORY:],
            missed=member.missed + 1 if is_miss else 0,
            missing_since=member.missing_since if member.missed else self.seconds,
            cause=_cause(miner),
            downloads=member.downloads + 1 if lacks_weights or is_receiving else max(0, member.downloads - (not harm)),
            weights_of=number if got_weights(miner) else member.weights_of,
            suspended_until=min(member.suspended_until, number),
            stay=member.stay.after(number, miner),
        )

        is_excused = is_receiving and not lacks_weights and member.downloads <= MAX_UPDATES
        is_often_late = sum(member.delays) >= _TOO_OFTEN
        if harm and sum(member.harms) >= _TOO_OFTEN and not is_excused:
            member = _with_suspension(member, number, grows=not is_streaming)
            event = Event.HARMED_OFTEN
        elif lacks_weights:
            event = Event.LACKS_WEIGHTS
        elif miner.admitted:
            event = Event.ANSWERED_BUT_OFTEN_LATE if is_often_late else Event.ANSWERED
        else:
            event = Event.MISSED_AND_OFTEN_LATE if is_often_late else Event.MISSED
        return member.on(event, number, self.seconds)


def still_receiving(reason: str | None, sent: float | None, bytes_down: int, *, mirror: bool = False) -> bool:
    """Whether a miner failed because it needs longer than a round to receive the weights, and has made progress.

    `reason`: why its order failed, if it did.
    `sent`: the seconds after which it had the weights; None if it never had.
    `bytes_down`: what it received in that round.
    `mirror`: whether it could get them from a mirror; then only the miner knows how many bytes it received.
    """
    return reason == Reason.TIMED_OUT and not sent and (mirror or bytes_down >= _PROGRESS)


@dataclass(frozen=True)
class _Limits:
    """Seconds after which an answer to one round is late."""

    working: float  # without the time in which the order waited for its turn
    waiting: float  # with it

    @classmethod
    def of(cls, record: RoundRecord, deadline: float | None) -> "_Limits":
        answered = [miner for miner in record.miners if miner.admitted]
        usual = _usual([miner.seconds - miner.waited for miner in answered], len(record.miners))
        working = math.inf if deadline is None else min(_LAST_MOMENT * deadline, late_after(usual))
        if record.plan and record.plan.streaming:  # miners that are ahead answer at once, which makes nobody else late
            working = max(working, OVERTIME * record.plan.streaming.seconds)
        return cls(working, late_after(_usual([miner.seconds for miner in answered], len(record.miners))))


def _usual(seconds: Sequence[float], orders: int) -> float:
    """Return the seconds within which three quarters of the `orders` were answered; inf if fewer were answered.

    `seconds`: the duration of each answer.
    """
    count = orders - quarter(orders)
    return sorted(seconds)[count - 1] if 0 < count <= len(seconds) else math.inf


def _conduct(member: Member, miner: MinerRecord, record: RoundRecord, limits: _Limits) -> tuple[bool, bool]:
    """Return whether a miner's answer counts towards its suspension (harm), and whether it counts as late (delay).

    A late or missing answer is harm. It is only a delay if the miner was busy with another run, or while smaller orders
    may still help; in the second case, a newcomer's answer counts as neither.
    `member`: the miner's state before the round.
    `miner`, `record`: its part of the round's record, and the whole.
    `limits`: the seconds after which an answer to that round is late.
    """
    is_step_lost = record.reason == "too_few"
    if miner.admitted:
        harm = miner.seconds - miner.waited > limits.working
    else:
        is_missing = miner.status == "failed" and miner.reason != Reason.CANCELLED
        harm = miner.reason != Reason.BUSY and (is_step_lost or is_missing)
    is_streaming = bool(record.plan and record.plan.streaming)
    orders_adapt = record.plan is not None and record.plan.limit != "fixed" and not is_step_lost
    if harm and orders_adapt and (is_streaming or miner.reason in _SLOW) and not miner.at_fault:
        allowed_misses = _PATIENCE if is_streaming else _TOO_OFTEN
        is_awaited = member.status not in NEWCOMERS
        return not miner.admitted and member.missed >= allowed_misses and is_awaited, is_awaited
    return harm, miner.reason == Reason.BUSY or (miner.waited > 0.0 and miner.seconds > limits.waiting)


def _cause(miner: MinerRecord) -> Cause:
    if miner.reason != Reason.LATE:
        return "other"
    is_uploading = miner.committed is not None
    return "link" if is_uploading or (miner.sent or 0.0) > miner.seconds / 2 else "device"


def _with_suspension(member: Member, number: int, *, grows: bool) -> Member:
    """Return `member` with the count and the end of a suspension after round `number`; the caller sets its status.

    `grows`: whether repeated suspensions get longer.
    """
    earlier = member.suspensions if grows and number <= member.suspended_until + _FORGIVEN else 0
    rounds = _SUSPENSIONS[min(earlier, len(_SUSPENSIONS) - 1)]
    return replace(member, suspensions=earlier + 1, suspended_until=number + rounds)
