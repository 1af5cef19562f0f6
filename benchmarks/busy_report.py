"""Compute the figures of `busy.py` from the events that `busy_program.py` has written.

A round lasts from one optimizer step to the next. Its measured time has three parts: the computing of the slowest
miner, the emulator's own time, and the rest, which is host time. The projected round has the device's time at an A100's
rates in place of the emulator's.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import fmean
from typing import Any

from fedgpt2.observe.text import volume
from fedgpt2.storage.budget import WriteBudget

__all__ = ["GOAL", "Round", "lines", "rounds_of", "summary"]

Event = Mapping[str, Any]

GOAL = 2_500_000_000  # tokens of the projected run
_FULL = 0.98  # a round with this fraction of the largest batch counts as full
_PHASES = ("snapshot", "send", "wait", "receive", "admit", "aggregate", "gate", "step")


@dataclass(frozen=True)
class Round:
    """One round; times in seconds."""

    number: int
    ended: float  # by the monotonic clock
    tokens: int
    computing: tuple[float, ...]  # of each miner
    host: float
    device: float  # that the miners wait for
    beside: float  # of the validator's device, while the miners compute
    overhead: float  # of the emulator
    written: int  # bytes that all programs wrote to the disk
    saving: bool  # a checkpoint was being written
    record: Event  # the line of rounds.jsonl

    @property
    def projected(self) -> float:
        """The time of the round with real GPUs."""
        return max(*self.computing, self.beside) + self.host + self.device

    @property
    def shares(self) -> list[float]:
        """The share of the projected round in which each miner computes."""
        return [seconds / self.projected for seconds in self.computing]


def rounds_of(validator: Sequence[Event], miners: Sequence[Sequence[Event]], records: Sequence[Event]) -> list[Round]:
    """Return the committed rounds from the second on. Raises SystemExit if a miner did not contribute to one."""
    steps, saves = (_only(kind, validator) for kind in ("round", "checkpoint"))
    found = []
    for (last, this), record in zip(pairwise(steps), records[1:], strict=False):
        if sum(each["status"] == "admitted" for each in record["miners"]) < len(miners) or not record["applied"]:
            raise SystemExit(f"round {record['round']} lacks a gradient or a step: {record['miners']}")
        earlier, now = ([_latest(events, step["time"]) for events in miners] for step in (last, this))
        overhead = this["between"]["overhead"] + min(each["overhead"] for each in now)
        computing = tuple(each["seconds"] for each in now)
        found.append(
            Round(
                number=this["number"],
                ended=this["time"],
                tokens=record["tokens"],
                computing=computing,
                host=this["time"] - last["time"] - max(computing) - overhead,
                device=this["between"]["device"] + max(each["device"] for each in now),
                beside=this["beside"]["device"],
                overhead=overhead,
                written=sum(each["written"] for each in (this, *now))
                - sum(each["written"] for each in (last, *earlier)),
                saving=any(each["began"] < this["time"] and each["time"] > last["time"] for each in saves),
                record=record,
            )
        )
    return found


def _only(kind: str, events: Sequence[Event]) -> list[Event]:
    return [each for each in events if each["event"] == kind]


def _latest(events: Sequence[Event], time: float) -> Event:
    return [each for each in events if each["time"] < time][-1]


def summary(rounds: Sequence[Round], validator: Sequence[Event]) -> dict[str, Any]:
    """Return the means over the rounds with the largest batch, and the projection for `GOAL` tokens."""
    full = [each for each in rounds if each.tokens >= _FULL * max(each.tokens for each in rounds)]
    usual = [each for each in full if not each.saving] or full
    seconds = {
        "computing": fmean(fmean(each.computing) for each in usual),
        **{name: fmean(getattr(each, name) for each in usual) for name in ("host", "device", "beside", "overhead")},
        "projected": fmean(each.projected for each in usual),
    }
    return {
        "rounds": len(rounds),
        "full_rounds": len(usual),
        "tokens_per_round": round(fmean(each.tokens for each in usual)),
        "bytes_per_miner": {way: usual[-1].record["miners"][0][f"bytes_{way}"] for way in ("down", "up")},
        "seconds": {name: round(value, 3) for name, value in seconds.items()},
        "validator_phases": {name: round(fmean(each.record["seconds"][name] for each in usual), 3) for name in _PHASES},
        "share": round(seconds["computing"] / seconds["projected"], 4),
        "whole_run": _whole_run(rounds, usual, _only("checkpoint", validator)),
    }


def _whole_run(rounds: Sequence[Round], usual: Sequence[Round], saves: Sequence[Event]) -> dict[str, float]:
    """Project a run of `GOAL` tokens: the rounds as measured, then usual ones, with checkpoints as often as allowed."""
    size, took = saves[-1]["bytes"], fmean(each["time"] - each["began"] for each in saves)
    always = usual[0].saving  # then the rounds contain the time and the bytes of the checkpoints
    plain = [each for each in rounds if always or not each.saving]
    further = max(0, GOAL - sum(each.tokens for each in plain)) / sum(each.tokens for each in usual)
    computing, seconds, written = (
        sum(map(value, plain)) + further * sum(map(value, usual))
        for value in (lambda each: fmean(each.computing), lambda each: each.projected, lambda each: each.written)
    )
    count, delay = round(GOAL / usual[0].tokens), 0.0
    if not always:
        count, delay = _checkpoints(seconds, took, size), _delay(rounds, usual, saves, took)
        seconds, written = seconds + count * delay, written + count * size
    return {
        "tokens": GOAL,
        "hours": round(seconds / 3600, 2),
        "share": round(computing / seconds, 4),
        "checkpoints": count,
        "checkpoint_gb": round(size / 1e9, 2),
        "checkpoint_seconds": round(took, 2),
        "checkpoint_delay": round(delay, 2),
        "written_tb": round(written / 1e12, 3),
    }


def _delay(rounds: Sequence[Round], usual: Sequence[Round], saves: Sequence[Event], took: float) -> float:
    """Return the seconds by which a checkpoint delays the miners; all of its time, `took`, if no round had one."""
    saving = [each for each in rounds if each.saving]
    if not saving:
        return took
    count = sum(each["began"] < saving[-1].ended for each in saves)
    return float(max(0.0, sum(each.host - fmean(other.host for other in usual) for each in saving) / count))


def _checkpoints(seconds: float, took: float, size: int) -> int:
    """Count the checkpoints of a run of `seconds` by the validator's own rule, the one at the end included."""
    budget, count = WriteBudget(began=0.0), 1
    while budget.due(seconds + count * took, size):
        budget.add(took, size)
        count += 1
    return count


def lines(document: Mapping[str, Any]) -> Iterator[str]:
    """Yield the report as text."""
    yield "round     tokens  host s  device s  round s  share in which each miner would compute"
    for each in document["now"]["each_round"]:
        times = f"{each['host']:7.3f} {each['device']:9.3f} {each['projected']:8.3f}"
        shares = " ".join(f"{share:6.1%}" for share in each["shares"])
        yield f"{each['round']:5} {each['tokens']:10,} {times}  {shares}{'  checkpoint' if each['checkpoint'] else ''}"
    for name in ("now", "before"):
        if name in document:
            yield from _figures(name, document[name])
    yield "\nDevice seconds, and so all shares, are a projection from counted work at an A100's rates; no GPU was used."
    yield "It holds." if document["holds"] else "It does not hold."


def _figures(name: str, found: Mapping[str, Any]) -> Iterator[str]:
    seconds, whole = found["seconds"], found["whole_run"]
    down, up = (volume(found["bytes_per_miner"][way]) for way in ("down", "up"))
    saved = f"{whole['checkpoints']:,} checkpoints of {whole['checkpoint_gb']:g} GB"
    rows = {
        "computing": f"{seconds['computing']:.3f} s",
        "host, measured": f"{seconds['host']:.3f} s, without {seconds['overhead']:.3f} s of the emulator",
        "bare TCP": f"{found['bare_tcp_seconds']:.3f} s for the same {down} to and {up} from each miner",
        "device, projected": f"{seconds['device']:.3f} s, and {seconds['beside']:.3f} s while the miners compute",
        "GPUs would compute": f"{found['share']:.1%} of a round of {seconds['projected']:.3f} s",
        "2.5B tokens": f"{whole['share']:.1%} of {whole['hours']:g} hours, with the first rounds and the checkpoints",
        "disk writes": f"{whole['written_tb']:g} TB, with {saved}, each written in {whole['checkpoint_seconds']:g} s",
        "validator's phases": ", ".join(f"{phase} {spent:g}" for phase, spent in found["validator_phases"].items()),
    }
    yield f"\n{name}: the {found['full_rounds']} rounds with the largest batch, {found['tokens_per_round']:,} tokens"
    yield from (f"  {what:19}{text}" for what, text in rows.items())
