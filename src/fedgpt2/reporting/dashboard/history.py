"""The rounds of a run in the form in which the live page gets them: one row per round, and one per miner.

A row is a JSON array without field names; `PageData.columns` has the names. Each miner also has a compact series of its
ratings. So even a run of 2,000 rounds with 1,000 miners needs less than 100 MB, and a round with few miners 1 KB.
"""

from array import array
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import PurePath
from statistics import fmean

import msgspec
from msgspec import Raw, Struct, structs
from msgspec.structs import asdict

from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.round_record import MinerRecord, PhaseSeconds, RoundRecord
from fedgpt2.reporting.dashboard.live_status import PageView
from fedgpt2.reporting.observe.observer import RunStart
from fedgpt2.reporting.observe.site_rows import SiteRow
from fedgpt2.reporting.observe.view import Status
from fedgpt2.run.ledger.stored_end import RunEnd
from fedgpt2.terminal import shell_command, shell_flags
from fedgpt2.types import Hotkey

PHASES = tuple(name for name in PhaseSeconds.__struct_fields__ if name != "total")


class RoundRow(Struct, frozen=True, kw_only=True, array_like=True):
    """A round: its losses (nats per token), step, times, bytes, and how many miners had which result."""

    round: int
    train_loss: float | None
    val_loss: float | None
    lr: float
    applied: bool
    reason: str | None  # why the step was skipped or reduced
    rule: str  # aggregation rule
    f: int  # number of hostile gradients that it tolerates
    tokens: int
    admitted: int
    refused: int
    failed: int
    bytes_down: int
    bytes_up: int
    seconds: float
    phases: tuple[float, ...]  # seconds of each of PHASES
    computing: float | None  # mean share of the round in which miners computed; None if unknown
    sample: str | None  # text that the model wrote after the round
    forecast: tuple[float, float] | None = None  # estimated seconds of the whole run, and of its fastest miner alone
    direct: bool = False  # see `RoundRecord.is_direct`


class RoundRows:
    """The rows of all rounds, stored as JSON, which takes a third of the memory."""

    def __init__(self) -> None:
        self.encoded: list[Raw] = []

    def append(self, row: RoundRow) -> None:
        """Add a row."""
        self.encoded.append(Raw(msgspec.json.encode(row)))

    def __len__(self) -> int:
        return len(self.encoded)

    def __iter__(self) -> Iterator[RoundRow]:
        return map(_decode, self.encoded)

    def __reversed__(self) -> Iterator[RoundRow]:
        return map(_decode, reversed(self.encoded))

    def __getitem__(self, place: int) -> RoundRow:
        return _decode(self.encoded[place])


def _decode(row: Raw) -> RoundRow:
    return msgspec.json.decode(row, type=RoundRow)


@dataclass
class Totals:
    """Sums over all rounds."""

    applied: int = 0
    tokens: int = 0
    bytes_down: int = 0
    bytes_up: int = 0
    phases: list[float] = field(default_factory=lambda: [0.0] * len(PHASES))  # seconds of each of PHASES

    def add(self, row: RoundRow) -> None:
        """Add a round."""
        self.applied += row.applied
        self.tokens += row.tokens
        self.bytes_down += row.bytes_down
        self.bytes_up += row.bytes_up
        self.phases = [total + seconds for total, seconds in zip(self.phases, row.phases, strict=True)]


class MinerRow(Struct, kw_only=True, array_like=True):
    """A miner: its result in its last round, and its totals."""

    hotkey: str
    axon: str
    round: int = 0
    rank: int | None = None
    status: str = ""
    fault: str | None = None
    reason: str | None = None
    detail: str | None = None
    verdict: str | None = None
    rating: float | None = None
    sigma: float | None = None
    pay: float | None = None
    unpaid: str | None = None
    pay_sentence: str | None = None
    weight: float = 0.0  # share of the last aggregate
    seconds: float = 0.0
    admitted: int = 0  # number of rounds
    refused: int = 0
    failed: int = 0
    tokens: int = 0
    bytes_down: int = 0
    bytes_up: int = 0
    roster: MinerStatus | None = None  # its status in the last round; None if it was away or waiting, or on a follower
    verified_tokens: int | None = None  # since round 1
    percent: bool = False  # whether its rating is the verified share of its work, in percent
    concern: str | None = None  # what was wrong with its work in its last round; see `observe.reasons`
    has_audits: bool = True  # whether the run had any in its last round; if not, its credit is taken on trust

    def add(self, number: int, record: MinerRecord) -> None:
        """Add the miner's record of round `number`."""
        for name in _LATEST:
            setattr(self, name, getattr(record, name))
        self.round = number
        self.percent = record.work is not None
        setattr(self, record.status, getattr(self, record.status) + 1)
        self.tokens += record.tokens if record.admitted else 0
        self.bytes_down += record.bytes_down
        self.bytes_up += record.bytes_up


_TOTALS = {"hotkey", "round", "admitted", "refused", "failed", "tokens", "bytes_down", "bytes_up", "roster"}
_DERIVED = {"percent", "concern", "has_audits"}
_LATEST = tuple(name for name in MinerRow.__struct_fields__ if name not in _TOTALS | _DERIVED)


@dataclass(frozen=True)
class MinerSeries:
    """The rounds of a miner after which it had a rating, with the rating, its standard deviation, and the pay."""

    rounds: "array[int]" = field(default_factory=lambda: array("I"))
    ratings: "array[float]" = field(default_factory=lambda: array("f"))
    sigmas: "array[float]" = field(default_factory=lambda: array("f"))
    pays: "array[float]" = field(default_factory=lambda: array("f"))

    def add(self, number: int, record: MinerRecord) -> None:
        """Add a round, if the miner was rated."""
        if record.rating is not None and record.sigma is not None:
            self.rounds.append(number)
            self.ratings.append(record.rating)
            self.sigmas.append(record.sigma)
            self.pays.append(record.pay or 0.0)

    def columns(self) -> Mapping[str, Sequence[float]]:
        """Return the values as lists, by name."""
        values = {"rating": self.ratings, "sigma": self.sigmas, "pay": self.pays}
        return {"round": list(self.rounds)} | {name: [round(each, 4) for each in row] for name, row in values.items()}


class Pace(Struct, frozen=True):
    """The figures of `Progress`, from which the console and the miners' news get theirs too."""

    tokens: int
    epochs: float | None
    done: float | None
    speed: float | None
    speedup: float | None
    seconds_left: float | None
    round_seconds: float | None
    stall_seconds: float | None
    throughput: float | None = None
    length: int = 0


class Standing(Struct, frozen=True):
    """Where a run stands; see `RunView`."""

    status: Status
    state: str
    awaited: list[Hotkey]
    present: list[Hotkey] | None  # the connected sites, or the miners before the start; None if the page shows none
    advice: str  # on how to go on without the awaited
    end: RunEnd | None
    export: str = ""  # the command that writes the model, if the run has ended with weights and without an export
    resume: str = ""  # the flag with which the run's command goes on in this directory, if it can


class Update(Struct, frozen=True):
    """What changes on the page with a round."""

    round: RoundRow
    miners: list[MinerRow]
    pace: Pace
    sites: Sequence[SiteRow] = ()
    initial_loss: float | None = None


@dataclass
class History(PageView):
    """The view with all rounds of a run, also those from before a restart."""

    rounds: RoundRows = field(default_factory=RoundRows)
    totals: Totals = field(default_factory=Totals)
    miners: dict[str, MinerRow] = field(default_factory=dict)  # by hotkey
    series: dict[str, MinerSeries] = field(default_factory=dict)
    updated: float | None = None  # Unix time at which the last round ended; None if that is not known

    @property
    def pace(self) -> Pace:
        """How far the run is, and how fast it goes."""
        return structs.replace(
            msgspec.convert(self.progress, Pace, from_attributes=True), seconds_left=self.seconds_left
        )

    @property
    def standing(self) -> Standing:
        """Where the run stands."""
        end = self.end
        if end:
            return Standing(self.status, self.state, [], None, "", end, self._export(end), self._resume(end))
        shows_present = self.present is not None and (self.start.sites or not self.has_started)
        present = sorted(self.present or ()) if shows_present else None
        return Standing(self.status, self.state, self.awaited, present, self.wait.advice if self.wait else "", None)

    def _export(self, end: RunEnd) -> str:
        saved = end.rounds if end.saved_round is None else end.saved_round
        if end.model or not (saved and end.run_dir):
            return ""
        out = PurePath(end.run_dir, f"model-{saved}")  # a new folder whenever the run has gone on
        return shell_command("fedgpt2 export", {"--run.dir": end.run_dir, "--out": str(out)})

    def _resume(self, end: RunEnd) -> str:
        can_go_on = self.start.is_resumable and not end.is_finished and end.run_dir
        return shell_flags({"--run.dir": end.run_dir}) if can_go_on else ""

    def __post_init__(self) -> None:
        if self.start != RunStart():
            self.started(self.start)

    def opened(self, start: RunStart) -> None:
        """See `Observer`. The progress counts the earlier rounds as they are added."""
        progress = self.progress
        super().opened(start)
        self.progress = replace(progress, start=structs.replace(start, resumed_after=0, trained=0))

    def add(self, record: RoundRecord) -> Update:
        """Add a round; returns what has changed."""
        self.round_done(record)
        row = _round_row(record)
        self.rounds.append(row)
        self.totals.add(row)

        for miner in record.miners:
            known = self.miners.setdefault(miner.hotkey, MinerRow(hotkey=miner.hotkey, axon=miner.axon))
            known.add(record.round, miner)
            known.concern = self.concerns.get(miner.hotkey)
            known.has_audits = bool(record.evidence.rule.audits)
            self.series.setdefault(miner.hotkey, MinerSeries()).add(record.round, miner)
        changed = dict.fromkeys([*(miner.hotkey for miner in record.miners), *self._set_statuses(record)])
        return Update(row, [self.miners[hotkey] for hotkey in changed], self.pace, self.sites, self.initial_loss)

    def _set_statuses(self, record: RoundRecord) -> Iterator[str]:
        """Give each miner its status in the round, and yield those whose status has changed."""
        for hotkey, known in self.miners.items():
            status = (record.roster or {}).get(Hotkey(hotkey))
            if status != known.roster:
                known.roster = status
                yield hotkey


def _round_row(record: RoundRecord) -> RoundRow:
    counts = [miner.status for miner in record.miners]
    seconds, forecast = asdict(record.seconds), record.plan and record.plan.forecast
    return RoundRow(
        round=record.round,
        train_loss=record.train_loss,
        val_loss=record.val_loss,
        lr=record.learning_rate,
        applied=record.applied,
        reason=record.reason,
        rule=record.rule,
        f=record.f,
        tokens=record.tokens,
        admitted=counts.count("admitted"),
        refused=counts.count("refused"),
        failed=counts.count("failed"),
        bytes_down=record.bytes.down,
        bytes_up=record.bytes.up,
        seconds=record.seconds.total,
        phases=tuple(seconds[name] for name in PHASES),
        computing=_computing(record),
        sample=record.sample,
        forecast=(forecast.seconds, forecast.alone) if forecast else None,
        direct=record.is_direct,
    )


def _computing(record: RoundRecord) -> float | None:
    """Return the mean share of the round in which the admitted miners computed, by the validator's clock."""
    if record.plan and record.plan.streaming:  # most of it lies before the orders, so the planner's figure is used
        return record.plan.computing
    known = [(each.sent, each.committed) for each in record.miners if each.admitted]
    spans = [committed - sent for sent, committed in known if sent is not None and committed is not None]
    if not spans or not record.seconds.total:
        return None
    return min(1.0, fmean(spans) / record.seconds.total)
