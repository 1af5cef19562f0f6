"""The result of a simulation, summarised from the records of its rounds."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import asdict, dataclass, replace
from typing import Any

from fedgpt2.config import MinerLimits, SimulationConfig, ValidatorConfig
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.observe.console_totals import Board
from fedgpt2.reporting.observe.observer import RunStart
from fedgpt2.run.settings import settings_json
from fedgpt2.tools.simulate.participants import Participants
from fedgpt2.types import Hotkey
from fedgpt2.validator.ranking.rank import Rank


@dataclass(frozen=True)
class RoundResult:
    """The results of one round."""

    round: int
    applied: bool
    reason: str | None
    train_loss: float
    val_loss: float | None  # None if not measured
    hostile_share: float | None  # hostile miners' share of the sum of absolute aggregation weights; None without a step
    cosine: float | None  # of the aggregate and the mean honest gradient; None if this process formed no aggregate
    seconds: float
    val_bits_per_byte: float | None = None  # `val_loss` in bits per byte of text


@dataclass(frozen=True)
class Miner:
    """The results of one miner; `weight`: mean of its aggregation weights over the rounds.

    `pay`: share of the payout after the last round. Rank, rating and pay are None if it was not ranked.
    """

    hotkey: Hotkey
    hostile: bool
    rank: int | None
    rating: float | None
    weight: float
    pay: float | None = None
    unpaid: str | None = None  # why `pay` is 0


@dataclass(frozen=True)
class Result:
    """The result of a simulation, including rounds before it was resumed; `finished` is False if it was interrupted."""

    config: SimulationConfig
    rounds: tuple[RoundResult, ...]
    miners: tuple[Miner, ...]
    finished: bool
    board: Board  # totals of the run and of every miner

    @property
    def val_loss(self) -> list[float]:
        """The held-out losses, in order."""
        return [row.val_loss for row in self.rounds if row.val_loss is not None]

    @property
    def final_val_loss(self) -> float | None:
        """The last held-out loss; None if none was measured."""
        return self.val_loss[-1] if self.val_loss else None

    @property
    def final_bits_per_byte(self) -> float | None:
        """The last held-out loss in bits per byte of text, which compares across tokenisers."""
        return self.board.bits_per_byte

    @property
    def unigram_loss(self) -> float | None:
        """Held-out loss of a unigram model of the same text; None if fitting one would take too long."""
        return self.board.start.unigram_loss

    def document(self) -> dict[str, object]:
        """Return the result as `fedgpt2 simulate --json` prints it."""
        return {
            "settings": _settings(self.config),
            "val_loss": self.val_loss,
            "final_val_loss": self.final_val_loss,
            "final_bits_per_byte": self.final_bits_per_byte,
            "unigram_loss": self.unigram_loss,
            "miners": [asdict(miner) for miner in self.miners],
            "rounds": [asdict(row) for row in self.rounds],
        }


def _settings(config: SimulationConfig) -> dict[str, Any]:
    """Return the settings as JSON values, with those that follow from them, as in a run's config.json."""
    tokens = config.miners * config.data.windows * (config.data.seq_len or config.model.shape.window)
    groups = {name: getattr(config, name) for name in ("model", "ranking", "run", "log")}
    derived = settings_json(ValidatorConfig(optimizer=replace(config.optimizer, batch=tokens), **groups))
    settings = asdict(config)
    settings["limits"]["model_parameters"] = MinerLimits().model_parameters  # of the simulated miners
    return settings | {name: derived[name] | settings[name] for name in ("optimizer", "ranking", "run")}


def summarise(
    config: SimulationConfig,
    participants: Participants,
    start: RunStart,
    records: Iterable[RoundRecord],
    cosines: Mapping[int, float | None],
    ranking: Sequence[Rank],
    *,
    finished: bool,
) -> Result:
    """Make the result of a run from its records. `cosines`: `RoundResult.cosine` of the rounds run by this process."""
    board, rounds, weights = Board(), list[RoundResult](), defaultdict[str, float](float)
    board.started(start)
    hostile = {participants.hotkeys[i] for i in participants.hostile}
    for record in records:
        board.round_done(record)
        rounds.append(_round(record, hostile, cosines.get(record.round)))
        for miner in record.miners:
            weights[miner.hotkey] += miner.weight
    lines = {line.hotkey: line for line in ranking}
    miners = [
        _miner(hotkey, hotkey in hostile, weights[hotkey] / max(1, len(rounds)), lines.get(hotkey))
        for hotkey in participants.hotkeys
    ]
    return Result(config, tuple(rounds), tuple(miners), finished, board)


def _round(record: RoundRecord, hostile: Set[Hotkey], cosine: float | None) -> RoundResult:
    total = sum(abs(miner.weight) for miner in record.miners)
    theirs = sum(abs(miner.weight) for miner in record.miners if miner.hotkey in hostile)
    return RoundResult(
        round=record.round,
        applied=record.applied,
        reason=record.reason,
        train_loss=record.train_loss or 0.0,  # only sites keep it at home
        val_loss=record.val_loss,
        hostile_share=theirs / total if total else None,
        cosine=cosine,
        seconds=record.seconds.total,
        val_bits_per_byte=record.val_bits_per_byte or None,
    )


def _miner(hotkey: Hotkey, hostile: bool, weight: float, line: Rank | None) -> Miner:
    if line is None:
        return Miner(hotkey, hostile, None, None, weight)
    return Miner(hotkey, hostile, line.rank, line.rating, weight, line.weight, line.unpaid)
