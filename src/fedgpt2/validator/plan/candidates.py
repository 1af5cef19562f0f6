"""Which speed and link is each miner believed to have? That is what the rounds have measured, and audits confirm."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median_high, median_low

from fedgpt2.config import ValidatorConfig
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.protocol.messages import ROUNDED_CODEC
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.types import Hotkey, Trust
from fedgpt2.validator.plan.forecast import Candidate, Machine
from fedgpt2.validator.plan.gain import GainMeter
from fedgpt2.validator.plan.link_speed import ROUND_TRIPS
from fedgpt2.validator.plan.membership import Membership, Weights
from fedgpt2.validator.plan.roster import Roster
from fedgpt2.validator.plan.run_sizes import body_bytes
from fedgpt2.validator.plan.speed import GROWTH, Speed
from fedgpt2.validator.plan.workload import Workload

_FASTEST = 1e-9  # seconds per token of a miner that answered at once
HOME_UPLINK = 8 / 20e6  # seconds per byte


@dataclass(frozen=True)
class Group:
    """The miners of a round, as the planner knows them."""

    miners: Collection[ConnectedMiner]  # those with a slot
    roster: Roster
    membership: Membership = field(default_factory=Membership)
    gain: GainMeter = field(default_factory=GainMeter)
    trust: Mapping[Hotkey, Trust] = field(default_factory=dict)  # in the miners with a work log
    checked: Mapping[Hotkey, float] | None = None  # see `Doubts`; None in a run without a host
    may_wait: Collection[Hotkey] = ()  # miners that cannot stream, and need not keep the others from it
    on_retrial: Collection[Hotkey] = ()  # those whose failed audits are no reason to leave them out now; see `roster`
    outside: Mapping[Hotkey, float] = field(default_factory=dict)  # seconds; see `lineup.time_outside`
    leaving: Collection[Hotkey] = ()  # those that go as soon as they have handed in their steps
    parting: Mapping[Hotkey, str] = field(default_factory=dict)  # see `Plan.parting`, of the round before
    check_share: float = 0.0  # Checks take this share of the host's time once all miners have passed theirs.

    def having(self, *weights: Weights) -> set[Hotkey]:
        """Return the connected miners that have one of these kinds of `weights`."""
        return {hotkey for hotkey, member in self.roster.members.items() if self.membership.weights(member) in weights}

    @property
    def receiving(self) -> set[Hotkey]:
        """The joining miners whose download has outlasted an order. It may bring updates or the complete weights."""
        joining = self.roster.having(MinerStatus.JOINING) - self.having(Weights.CURRENT)
        return {hotkey for hotkey in joining if self.roster.members[hotkey].has_begun}

    @property
    def verified(self) -> dict[Hotkey, float]:
        """The share of each miner's work that the checks of its log confirm."""
        return {hotkey: each.share for hotkey, each in self.trust.items()}


def as_believed(workload: Workload, group: Group, seq_len: int) -> Workload:
    """Return `workload` with each miner's next order and speed cut to what audits have confirmed of its work.

    If the validator has miners of its own and checks the others, another miner counts as at most twice as fast as the
    fastest own miner or its own fastest checked order, whichever is faster. A miner on trial whose speed is only a
    guess is limited to one sequence.
    """
    speeds = dict(workload.speeds)
    own_pace = min((pace for hotkey in group.roster.own if (pace := workload.speed(hotkey).pace)), default=0.0)
    for hotkey, share in group.verified.items():
        speed = workload.speed(hotkey)
        if speed.most is not None and share < 1:
            speed = replace(speed, most=int(share * speed.most))
        if group.checked is not None and hotkey not in group.roster.own:
            min_pace = own_pace / (GROWTH * max(1.0, group.checked.get(hotkey, 1.0)))
            speed = replace(speed, paces=tuple(max(pace, min_pace) for pace in speed.paces))
        speeds[hotkey] = speed
    for hotkey in group.roster.having(MinerStatus.ON_TRIAL):
        speed = workload.speed(hotkey)
        if speed.is_guess and not workload.stream:  # the round is not sized to wait for its one sequence
            speeds[hotkey] = Speed(most=seq_len, link=speed.link)
        elif speed.is_guess:
            speeds[hotkey] = replace(speed, most=seq_len)
    return replace(workload, speeds=speeds)


def candidates_of(config: ValidatorConfig, workload: Workload, group: Group) -> dict[Hotkey, Candidate]:
    """Return the miners of a `group` with their speeds and links; none while no speed is known."""
    local = {each.hotkey for each in group.miners if each.loopback}
    machines = machines_of(workload, [each.hotkey for each in group.miners], local)
    whole = body_bytes(config.model.shape, ROUNDED_CODEC, "state")
    receiving = group.receiving
    # A few updates cost next to nothing. Those that outlast an order may be as large as the complete weights.
    lacking = group.having(Weights.NONE) | receiving
    candidates = {}
    for miner in group.miners if machines else ():
        hotkey = miner.hotkey
        speed = workload.speed(hotkey)
        machine = machines[hotkey]
        if hotkey in receiving and speed.link.down is None and config.mirror.store:  # an upload to it reports nothing
            machine = replace(machine, down=HOME_UPLINK, up=HOME_UPLINK)
        candidates[hotkey] = Candidate(
            machine,
            is_local=miner.loopback,
            is_host=miner.is_host,
            joining=whole * machine.down if hotkey in lacking else 0.0,
            duplex=miner.duplex,
            sharers=speed.link.most_sharers,
            has_answered=speed.pace is not None and not (speed.is_guess and not speed.largest),
        )
    return candidates


def machines_of(workload: Workload, hotkeys: Sequence[Hotkey], local: Collection[Hotkey] = ()) -> dict[Hotkey, Machine]:
    """Return each miner's measured speed and link, with medians for what is unknown; nothing if no speed is known.

    An unknown upload is taken to be as fast as the download would be if it had the validator's uplink to itself.
    `local`: the miners on the validator's machine, whose links say nothing about those of the others.
    """
    speeds = {hotkey: workload.speed(hotkey) for hotkey in hotkeys}
    paces = [each.pace for each in speeds.values() if each.pace is not None]
    if not paces:
        return {}
    links = [each.link for hotkey, each in speeds.items() if hotkey not in local]
    usual_down = median_high([link.down for link in links if link.down] or [0.0])
    ratios = [link.up / link.down for link in links if link.up and link.down]
    machines = {}
    for hotkey, speed in speeds.items():
        link = speed.link
        pace = median_low(paces) if speed.pace is None else speed.pace
        down = link.down or (0.0 if hotkey in local else usual_down)
        machines[hotkey] = Machine(
            speed=1 / max(pace, _FASTEST),
            down=down,
            up=link.up or down * median_high(ratios or [1 / link.most_sharers]),
            latency=ROUND_TRIPS * link.round_trip,
            extra_down=median_high(link.extra_downs or [0]),
            extra_up=median_high(link.extra_ups or [0]),
        )
    return machines
