"""The record of one round: the step, the measurements, and the result of each miner.

`validator.round` makes it; the ledger and rounds.jsonl store it; ranking, receipts, console and simulator read it.
Floats are finite and keep all their bits in JSON, so a later check of the ranking uses the same numbers as the run.

Followers must read and reproduce a record, so any change of it needs a higher `following.FOLLOWER_PROTOCOL`. A renamed
field also needs a step in the migration of stored runs.

A field of the type `Retired` is in the stored rounds of some runs. It is kept, but nothing writes or reads it.
"""

import math
from collections.abc import Iterable, Sequence
from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from fedgpt2.config import Ranking
from fedgpt2.protocol.deal import Deal
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.pay import Draw, Opening, Period
from fedgpt2.protocol.streaming import FRAGMENTS, Fragment
from fedgpt2.setting_fields import Auto, plain
from fedgpt2.types import Digest, Hotkey, Stage, WorkId

SIMULATED_AXON = "miner-"
"""The address of a simulated miner in a record is this text, followed by the miner's index."""

Status = Literal["admitted", "refused", "failed"]
Limit = Literal["time", "growth", "batch", "share", "text", "deadline", "end", "fixed"]
_Cosine = Annotated[float, Meta(ge=-1, le=1)]
Retired = Any


class Record(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Base of all records: immutable; unknown fields are errors."""


class Bytes(Record, frozen=True, kw_only=True):
    """Bytes sent to the miners (down) and received from them (up)."""

    down: int = 0
    up: int = 0

    @classmethod
    def of(cls, miners: "Sequence[MinerRecord]") -> "Bytes":
        """Return the sums over some miners."""
        return cls(down=sum(each.bytes_down for each in miners), up=sum(each.bytes_up for each in miners))


class PhaseSeconds(Record, frozen=True, kw_only=True):
    """Seconds of each phase of a round by the validator's clock, without the commit to the ledger.

    `total` is the time until the next round began. Ranking, evaluation and checkpoint may continue after that. If
    the next round has its answers before they end, it waits: that time is its `rank_wait` and `checkpoint_wait`.
    """

    total: float = 0.0
    snapshot: float = 0.0
    send: float = 0.0
    wait: float = 0.0
    receive: float = 0.0
    admit: float = 0.0
    rank: float = 0.0
    aggregate: float = 0.0
    gate: float = 0.0
    step: float = 0.0
    evaluate: float = 0.0
    checkpoint: float = 0.0
    rank_wait: float = 0.0
    checkpoint_wait: float = 0.0


class StreamRecord(Record, frozen=True, kw_only=True):
    """What a streaming round exchanges, and the local steps that its orders ask for (`plan.streaming_orders`)."""

    fragment: int  # the one of this round, from 0
    fragments: int
    answer_bits: int  # of a value
    update_bits: int
    steps: Annotated[int, Meta(ge=1)]  # of each miner in this round
    momentum: Annotated[float, Meta(ge=0, lt=1)]  # of the outer optimizer
    seconds: float  # that a round is planned to take
    next_steps: Annotated[int, Meta(ge=1)] = 1
    next_tokens: dict[Hotkey, int] = {}  # of the next round, with which each miner goes on after its answer
    update_bytes: int = 0
    lr: float = 0.0  # of the schedule, from which the miners' rate follows
    outer_lr: Retired = UNSET
    patience: float | UnsetType = UNSET  # see `StreamRequest`

    def __post_init__(self) -> None:
        if Fragment.named(self.answers.name) is None or Fragment.named(self.update.name) is None:
            raise ValueError(f"there is no codec {self.answers.name} or {self.update.name}")

    @property
    def is_closing(self) -> bool:
        """Whether the miners send all of their unsent steps at once, because the run or its streaming ends."""
        return self.fragments == 1

    @property
    def usual_fragments(self) -> int:
        """The number of fragments; for a closing round, that of the rounds before it."""
        return FRAGMENTS if self.is_closing else self.fragments

    @property
    def outer_rate(self) -> float:
        """The learning rate of the outer optimizer, which follows from the momentum."""
        return 1 - self.momentum / 4

    @property
    def answers(self) -> Fragment:
        """What the miners send."""
        return Fragment(self.fragment, self.fragments, self.answer_bits)

    @property
    def update(self) -> Fragment:
        """What they get after the step."""
        return Fragment(self.fragment, self.fragments, self.update_bits)


class ForecastRecord(Record, frozen=True, kw_only=True):
    """The planner's estimate for the whole run at the measured speeds and links (`plan.forecast`)."""

    seconds: float  # for all its tokens
    alone: float  # in which the fastest miner by itself would reach the same loss
    left_out: dict[Hotkey, str] = {}  # why these miners would slow the run, and get no orders
    advice: str = ""  # what holds the run back, if its operator can change that


class Lengthening(Record, frozen=True, kw_only=True):
    """By how much `train` exceeds the length that was typed, because a group learns less from each token."""

    tokens: Annotated[int, Meta(ge=0)] = 0  # that the whole run has more
    factor: Annotated[float, Meta(ge=1)] = 1.0  # by which its rest is longer than that of one machine would be


class PlanRecord(Record, frozen=True, kw_only=True):
    """Why the orders of a round have their sizes (`MinerRecord.tokens`), and what the planner expected of them."""

    limit: Limit  # time: none, the miners are busy; fixed: --data.windows; for the others see `plan.gradient_orders`
    seconds: float | None = None  # of computing, for most miners; None if no speed was known
    computing: float | None = None  # mean share of the round in which the miners compute
    transfers: Retired = UNSET
    streaming: StreamRecord | UnsetType = UNSET
    forecast: ForecastRecord | UnsetType = UNSET  # if the planner may choose streaming
    lengthening: Lengthening | UnsetType = UNSET  # it holds from this round on

    @property
    def next_tokens(self) -> dict[Hotkey, int]:
        """The tokens of the next round that each order names."""
        return self.streaming.next_tokens if self.streaming else {}

    @property
    def stops_streaming(self) -> bool:
        """Whether it is a closing round after which the run goes on in another way."""
        return bool(self.streaming and self.streaming.is_closing and self.limit != "end")

    @property
    def left_out(self) -> dict[Hotkey, str]:
        """Why some miners get no orders."""
        return self.forecast.left_out if self.forecast else {}


class Gain(Record, frozen=True, kw_only=True):
    """What a group gains against one machine: the host, or in a run without one, its fastest miner."""

    throughput: float  # the group's measured, verified tokens a second, in multiples of that machine's
    token_factor: float = 1.0  # the tokens that the group needs for the same loss, by the forecast's law

    @property
    def speedup(self) -> float:
        """How many times as soon the group reaches a loss."""
        return self.throughput / self.token_factor


class GateRecord(Record, frozen=True, kw_only=True):
    """Result of the loss gate, which reduces or skips a step that raises the loss too much. Losses: nats per token."""

    before: float  # loss before the step
    after: float | None  # loss after the step with the last share tried; None if NaN or infinite
    share: float  # accepted share of the scheduled learning rate; 0: no step


class MinerRanking(Record, frozen=True, kw_only=True):
    """What a miner's rating was computed from in this round; receipts contain the same values.

    x: the miner's gradient; g: the validator's gradient on held-out text. A rule fills in the fields that it uses.
    """

    keeper: Hotkey | None = None  # for a copy: the hotkey that gets the credit for this gradient
    raw: float | None = None  # <g, x> / |x|: fall of the loss for a step of length 1 along -x, in nats per token
    added: float | None = None  # <g, x'> / |x|, where x' is the part of x that no miner could send without work
    own: float | None = None  # |x'| / |x|
    proven: float | None = None  # how much its gradients lowered the loss on average, in units of |g|
    grounded: float | None = None  # average audit result so far
    place: int | None = None  # among the miners compared; 1 is the best
    compared: int = 0  # number of miners compared
    rating_before: float
    sigma_before: float
    reliability: float  # average over recent rounds: 1 for a valid gradient, 0 for a fault of the miner
    share: float  # originality: fraction of its gradients that were no copies or replays
    trusted: float = 1.0  # authenticity, 0 to 1: whether audits find that it computes on its assigned text


class Work(Record, frozen=True, kw_only=True):
    """What the last `Ranking.memory` rounds show of a miner's work, under the rule `verified`."""

    tokens: int  # assigned in the rounds in which its contribution was admitted
    verified: float  # estimated share of them that it used
    low: float  # 95 % interval of that share
    high: float
    paid: float  # share of them that it is paid for
    total: int | UnsetType = UNSET  # its verified tokens since round 1, if they are known
    shortfall: str | UnsetType = UNSET  # why some recent tokens are not among them

    def sentence(self, pay: float, unpaid: str | None) -> str:
        """Say in one sentence how these give the miner's share `pay` of the payout; `unpaid`: why that is 0."""
        why = f" ({self.shortfall})" if self.shortfall else ""
        paid = f"no pay: {unpaid}" if unpaid else f"its recent work earns {pay:.1%} of the payout"
        verified = f"{self.verified:.0%} of {self.tokens:,} recent tokens verified"
        if self.total is not UNSET:
            verified = f"{self.total:,} tokens verified since round 1"
        return f"{verified}{why}; {paid}"


class MinerRecord(Record, frozen=True, kw_only=True):
    """The order that one miner got in a round, and its result."""

    hotkey: Hotkey
    axon: str
    slot: int  # the miner's number in the run
    work_id: WorkId  # empty if a migrated round did not record it
    status: Status
    fault: str | None = None  # MINER | VALIDATOR | NETWORK; None if admitted
    reason: str | None = None
    detail: str | None = None  # more about the reason; for an admitted gradient, why its weight is 0
    claimed_loss: float | None = None  # reported by the miner; nothing checks it
    claimed_seconds: float | UnsetType = UNSET  # of computing, with streaming; see `plan.speed`
    tokens: int  # number of tokens assigned to the miner
    seconds: float  # from the order until the last byte of the gradient, or until the order failed or was given up
    waited: float = 0.0  # those of these seconds in which the miner worked for other runs
    round_trip: float | UnsetType = UNSET  # seconds in which the miner accepted the order
    sent: float | None = None  # seconds from the order until the miner had the weights
    committed: float | None = None  # seconds from the order until the miner announced the digest of its gradient
    bytes_down: int = 0
    bytes_up: int = 0
    bytes_mirrored: int | UnsetType = UNSET  # from the mirror, beside `bytes_down`, if the miner was to use it
    digest: Digest | None = None  # of the encoded gradient
    norm: float | None = None
    cluster: int | None = None  # miners of one cluster sent nearly identical gradients
    weight: float = 0.0  # aggregation weight; 0 if not admitted, left out by the rule, or no step was taken
    rank: int | None = None  # place in the table of all miners after the round
    score: float | None = None
    rating: float | None = None  # after the round; under the rule `verified`, the verified share in percent
    sigma: float | None = None  # standard deviation of the rating
    pay: float | None = None  # share of the payout
    unpaid: str | None = None  # why `pay` is 0
    verdict: str | None = None  # own | copy | replay | fault | excused | unheard, see `ranking.rank.Verdict`
    ranking: MinerRanking | None = None
    work: Work | None = None
    sentence: str | UnsetType = UNSET  # how its work gives its pay, in the words of a rule that states no `work`

    def __post_init__(self) -> None:
        values = [self.norm, self.sent, self.committed, self.seconds, self.weight, self.score, self.rating, self.sigma]
        values += [self.pay, self.waited, self.round_trip or 0.0, self.claimed_seconds or 0.0]
        _check_finite(self.hotkey, [value for value in values if value is not None])

    @property
    def admitted(self) -> bool:
        """Whether the miner sent a gradient that passed all checks."""
        return self.status == "admitted"

    @property
    def pay_sentence(self) -> str | None:
        """How the miner's work gives its pay; under some rules only why it has none."""
        if self.work is not None:
            return self.work.sentence(self.pay or 0.0, self.unpaid)
        return self.sentence or (self.unpaid and f"no pay: {self.unpaid}")

    @property
    def verified_tokens(self) -> int | None:
        """See `Work.total`; None if they were not counted."""
        return None if self.work is None or self.work.total is UNSET else self.work.total

    @property
    def at_fault(self) -> bool:
        """Whether the contribution is missing or was refused because of the miner's own fault."""
        return not self.admitted and self.fault == "MINER"


class Trace(Record, frozen=True, kw_only=True):
    """The result of the audit of a contribution without a work log; see `audit.traces`."""

    hotkey: Hotkey
    layer: int  # transformer block whose matrices were audited
    spans: int  # number of spans of the assigned text that were matched against the contribution
    span: int  # tokens of each
    share: float  # estimated share of the text that was used; noise may put it outside 0 to 1
    trials: float  # the estimate is as certain as one from so many error-free tests of independent spans
    error: float = 0.0  # standard error that `share` would have if all text was used
    sigmas: float  # by how many standard errors assigned spans match better than held-out ones
    signal: float = 0.0  # the same for one span, in the unit of `Manner.signal`
    full: float = 0.95  # share from which the work counts as complete

    def __post_init__(self) -> None:
        _check_finite(self.hotkey, [self.share, self.trials, self.error, self.sigmas, self.signal, self.full])


class Check(Record, frozen=True, kw_only=True):
    """The result of a check of a work log; see `audit.work_logs`."""

    hotkey: Hotkey
    parts: tuple[int, ...]  # that were recomputed
    chance: Annotated[float, Meta(ge=1e-9, le=1)]  # that the log had to be checked in this round
    steps: Annotated[int, Meta(ge=0, le=2**53)] = 0  # of an optimizer from the weights used to the miner's
    cosine: _Cosine  # of the miner's sketches and the validator's
    coverage: _Cosine = 1.0  # estimated share of the parts' text that was used; measured only if there are `steps`
    alignment: _Cosine  # of the contribution and the parts' gradient
    short_answers: bool | UnsetType = UNSET  # whether the parts have only such; never in a run without masks


class Evidence(Record, frozen=True, kw_only=True):
    """The inputs of a round's ranking, besides the miners' records. `rule`: the ranking settings of the round."""

    rule: Ranking
    picks: tuple[tuple[int, int], ...] = ()  # scoring windows: (page of the score pool, window in that page)
    revision: Retired = UNSET
    products: Retired = UNSET
    audits: Retired = UNSET
    traces: tuple[Trace, ...] = ()  # these three: rule `verified`
    effects: dict[Hotkey, float] = {}  # cosine of each contribution with the gradient of text that was not its own
    checks: tuple[Check, ...] | UnsetType = UNSET
    hosts: tuple[Hotkey, ...] | UnsetType = UNSET  # the validator's own miners, whose tokens count without an audit
    agreements: dict[Hotkey, float] | UnsetType = UNSET  # cosine of each invited friend's contribution with the host's
    period: Period | UnsetType = UNSET  # this and the following: only if the run pays by periods
    weak: tuple[Hotkey, ...] | UnsetType = UNSET  # the admitted miners that cannot be checked exactly; unset: no audits
    invited: tuple[Hotkey, ...] | UnsetType = UNSET  # those of them that came by a link, if the run has a discount
    draws: tuple[Draw, ...] | UnsetType = UNSET
    openings: tuple[Opening, ...] | UnsetType = UNSET

    def __post_init__(self) -> None:
        if isinstance(self.rule.no_log_discount, Auto):  # a record may lack it, and few encoders know such a mark
            msgspec.structs.force_setattr(self, "rule", plain(self.rule))


class SiteRecord(Record, frozen=True, kw_only=True):
    """A site's part in a round, also if it had no order. Losses are on its own held-out rows, in nats per token."""

    hotkey: Hotkey
    sequences: int  # of its data for training, as it has declared them
    dealt: int  # sequences that it has trained on since its group began, this round included
    targets: int = 0  # by which its gradient was weighed
    initial_val_loss: float | None = None  # when it joined; None if it holds no rows out
    val_loss: float | None = None  # after this round, if that was evaluated


class RoundRecord(Record, frozen=True, kw_only=True):
    """One committed round; its JSON is the entry of the ledger, and a line of rounds.jsonl."""

    round: int
    attempt: int
    term: int | UnsetType = UNSET  # of the leader, if the run has several validators
    kind: Literal["direct"] | UnsetType = UNSET  # unset: a round with orders, whose `plan` names the algorithm
    stage: Stage | UnsetType = UNSET  # of a direct round: the lowest in which one of its passes was computed
    replayed: Annotated[float, Meta(ge=0, le=1)] | UnsetType = UNSET  # the share of these that were CUDA graphs
    parent: Digest  # digest of the weights before the round
    model: Digest  # digest of the weights after the round
    applied: bool
    reason: str | None = None  # why the step was skipped or reduced
    train_loss: float | None  # None if the run's sites keep their losses at home
    val_loss: float | None = None
    val_bits_per_byte: float | UnsetType = UNSET  # `val_loss` in bits per byte of text; see `encode_record`
    initial_val_loss: float | None = None  # before the first step
    sample: str | None = None  # text that the model wrote after an evaluated round; see `encode_record`
    lr: float
    norm: float | None = None  # of the aggregate, before clipping
    rule: str  # aggregation rule
    f: int  # number of hostile contributions that the rule tolerates
    gate: GateRecord | None = None
    tokens: int  # number of tokens assigned to the admitted miners
    plan: PlanRecord | None = None  # None if the sizes of the orders were not planned
    deal: Deal | UnsetType = UNSET  # the sequences of the orders, in a run with shuffled epochs
    seconds: PhaseSeconds
    bytes: Bytes
    miners: tuple[MinerRecord, ...]
    # the connected miners, without those that are waiting; only the validator that led the round knows it
    roster: dict[Hotkey, MinerStatus] | UnsetType = UNSET
    gain: Gain | UnsetType = UNSET  # once the same miners have worked together for some rounds; only the leader's too
    sites: tuple[SiteRecord, ...] | UnsetType = UNSET  # all of them, in a run with sites
    evidence: Evidence

    def __post_init__(self) -> None:
        names = {miner.hotkey for miner in self.miners}
        admitted = {miner.hotkey for miner in self.miners if miner.admitted}
        if len(names) != len(self.miners):
            raise ValueError(f"round {self.round} names a miner twice")
        audited = [each.hotkey for each in self.evidence.traces]
        audited += [each.hotkey for each in self.evidence.checks or ()]
        if len(set(audited)) != len(audited):
            raise ValueError(f"round {self.round} audits a miner twice")
        if not {*audited, *self.evidence.effects} <= admitted:
            raise ValueError(f"round {self.round} measures a contribution that was not admitted")

    @property
    def is_void(self) -> bool:
        """Whether too few miners answered for a step, so that all sequences of its `deal` are given out again."""
        return self.deal is not UNSET and self.reason == "too_few"

    @property
    def is_direct(self) -> bool:
        """Whether `train` took the steps of this round by itself (`validator.direct_rounds`), without orders."""
        return self.kind == "direct" and len(self.miners) == 1 and self.miners[0].admitted

    @property
    def progress(self) -> int:
        """The tokens by which the round advances the run and its schedules."""
        return 0 if self.is_void else self.tokens

    @property
    def learning_rate(self) -> float:
        """The rate to show. In a streaming round, `lr` is only the share of the step that the loss gate allowed."""
        return self.lr * self.plan.streaming.lr if self.plan and self.plan.streaming else self.lr


_encoder = msgspec.json.Encoder(enc_hook=plain)  # a ranking setting may still be marked as a default
_decoder = msgspec.json.Decoder(RoundRecord)


def encode_record(record: RoundRecord) -> bytes:
    """Return the JSON of a record, with the fields in the order of the class.

    It is what the ledger hashes and followers get. It lacks `val_bits_per_byte`, which only restates `val_loss`, and
    the `sample`, which can quote the data.
    """
    return _encoder.encode(msgspec.structs.replace(record, val_bits_per_byte=UNSET, sample=None))


def decode_record(body: bytes | str) -> RoundRecord:
    """Parse the JSON of a record. Raises msgspec.DecodeError (ValidationError for an invalid record)."""
    return _decoder.decode(body)


def _check_finite(what: str, values: Iterable[float]) -> None:
    if not all(map(math.isfinite, values)):
        raise ValueError(f"{what}: holds NaN or Inf")
