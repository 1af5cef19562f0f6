"""Compute the figures of `busy.py` from the events that `busy_program.py` has written.

benchmarks/README.md defines the two clocks, and lists the assumptions.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import Any

from fedgpt2.config import ValidatorConfig
from fedgpt2.run.write_budget import WriteBudget
from fedgpt2.validator.plan.schedule import Position, evaluation_due, round_tokens, token_factor

__all__ = [
    "A100",
    "GOAL",
    "STAGES",
    "WARM_UP",
    "Round",
    "Setup",
    "lines",
    "project",
    "proportional_bytes",
    "rounds_of",
    "stage_of",
]

Event = Mapping[str, Any]

A100 = 135_000.0  # tokens a second for GPT-2 small
BARE_STEP = 0.03  # seconds of the bare loop's optimizer step
GOAL = 2_500_000_000  # tokens of the bare loop
_GRAIN = 5_000_000  # tokens within which the scheduled batch is taken as constant
WARM_UP = 14  # rounds in which orders grow, buffers are allocated, and new miners are audited every time


@dataclass(frozen=True)
class Setup:
    """What one program assumes of its machine."""

    name: str  # of its file of events
    cores: float = 1.0  # that tokenising leaves to it
    is_sharing: bool = False  # whether its GPU has the validator and a miner
    copies: int = 1  # that it receives at once
    rounds: int = 0  # of the validator at each stage
    speed: float = 0.0  # of a miner, in tokens a second
    pass_seconds: float = 0.0  # that a miner's pass takes beside the time for its tokens


@dataclass(frozen=True)
class Stage:
    """A part of the bare loop's run, in tokens."""

    start: int
    end: int

    def steps(self, config: ValidatorConfig) -> int:
        """Count the bare loop's steps, by the batch schedule of `config`."""
        steps = 0.0
        for trained in range(self.start, self.end, _GRAIN):
            steps += _GRAIN / round_tokens(config, trained + _GRAIN // 2)
        return round(steps)

    def batch(self, config: ValidatorConfig) -> int:
        """Return the mean tokens of these steps."""
        return (self.end - self.start) // self.steps(config)


STAGES = [Stage(*ends) for ends in pairwise((0, 50_000_000, 200_000_000, 600_000_000, 1_400_000_000, GOAL))]


def stage_of(number: int, rounds: int) -> int:
    """Return the index of the stage to which round `number` belongs, if each has so many `rounds`."""
    return min(max(0, (number - WARM_UP - 1) // rounds), len(STAGES) - 1)


def proportional_bytes(process: int) -> int:
    """Return a process's resident memory, with its share of the pages that several processes map (PSS)."""
    found = re.findall(r"^Pss: +(\d+) kB", Path(f"/proc/{process}/smaps_rollup").read_text(), re.MULTILINE)
    return 1024 * sum(map(int, found))


@dataclass(frozen=True)
class Round:
    """One round. Except for `wall`, its seconds are CPU time plus the device's projected time."""

    number: int
    tokens: int
    wall: float  # from the last optimizer step to this one
    computing: tuple[float, ...]  # each miner's gradient
    log: float  # the work log on top of it
    pause: float  # between two gradients of a miner, if the validator keeps up
    cycle: float  # the work of the busiest process, in which only hashing is parallel
    speculated: bool
    audits: int = 0

    @property
    def seconds(self) -> float:
        """The round's time on the server."""
        return max(max(self.computing) + self.log + self.pause, self.cycle)


def rounds_of(validator: Sequence[Event], miners: Sequence[Sequence[Event]], records: Sequence[Event]) -> list[Round]:
    """Return the committed rounds after the warm-up. Raises SystemExit if a miner did not contribute to one."""
    steps = _by_round(validator)
    answers = [_by_round(events) for events in miners]
    found = []
    for record in records[WARM_UP:]:
        number = record["round"]
        if sum(each["status"] == "admitted" for each in record["miners"]) < len(miners) or not record["applied"]:
            raise SystemExit(f"round {number} lacks a gradient or a step: {record['miners']}")
        found.append(_round(record, steps[number], [each[number] for each in answers]))
    return found


def _by_round(events: Sequence[Event]) -> dict[int, dict[str, Event]]:
    """Group events by round and name. A round ends with the event "round", which is the next one's "start"."""
    rounds = {}
    current = {}
    for event in events:
        current[event["event"]] = event
        if event["event"] == "round":
            rounds[event["number"]] = current
            current = {"start": event}
    return rounds


def _round(record: Event, validator: Mapping[str, Event], miners: Sequence[Mapping[str, Event]]) -> Round:
    def longest(programs: Sequence[Mapping[str, Event]], first: str, last: str, clock: str = "thread") -> float:
        return max(events[last][clock] - events[first][clock] for events in programs)

    of_validator = longest([validator], "start", "round", "process")
    of_miner = longest(miners, "start", "round", "process")
    log = longest(miners, "gradient begins", "gradient ends")
    sending = longest(miners, "gradient ends", "announcement ends")
    # a miner whose speculation has failed fetches the order's weights
    speculated = "candidate ends" in validator and all(it["bytes_down"] < it["bytes_up"] / 2 for it in record["miners"])
    cycle = of_validator + sending
    if speculated:
        candidate = longest([validator], "candidate begins", "candidate ends")
        hashing = longest(miners, "announcement ends", "round")
        pause = sending + max(candidate, hashing) + longest(miners, "start", "gradient begins")
        cycle += max(0.0, hashing - candidate)
    else:
        pause = of_validator + of_miner - log
    return Round(
        number=record["round"],
        tokens=record["tokens"],
        wall=longest([validator], "start", "round", "time"),
        computing=tuple(events["gradient ends"]["seconds"] for events in miners),
        log=log,
        pause=pause,
        cycle=max(cycle, of_miner),
        speculated=speculated,
        audits=len(record.get("evidence", {}).get("checks", ())),
    )


def project(config: ValidatorConfig, stages: Sequence[Sequence[Round]], validator: Sequence[Event]) -> dict[str, Any]:
    """Project the time to the bare loop's loss from the rounds of each stage; `config`: the run's resolved settings."""
    last = {event["event"]: event for event in validator}
    rows = [_stage(config, stage, rounds) for stage, rounds in zip(STAGES, stages, strict=True)]
    bare = sum(row["bare_seconds"] for row in rows)
    evaluation = sum(last[f"{part} ends"]["thread"] - last[f"{part} begins"]["thread"] for part in ("loss", "sample"))
    saving = last["checkpoint"]["time"] - last["checkpoint"]["began"]
    found: dict[str, Any] = {"bare_hours": round(bare / 3600, 2)}
    tokens = sum(row["rounds"] * row["batch"] for row in rows)
    for clock in ("cpu", "wall"):
        # the miners are taken to wait for the whole of each evaluation and checkpoint
        seconds = sum(row["rounds"] * row[clock] for row in rows) + evaluation * _evaluations(config, tokens)
        seconds += saving * _checkpoints(seconds, saving, last["checkpoint"]["bytes"])
        found[clock] = {
            "speedup": round(bare / seconds, 3),
            "hours": round(seconds / 3600, 2),
            "token_factor": round(tokens / GOAL, 3),
        }
    return found | {"evaluation_seconds": round(evaluation, 2), "checkpoint_seconds": round(saving, 2), "stages": rows}


def _stage(config: ValidatorConfig, stage: Stage, rounds: Sequence[Round]) -> dict[str, Any]:
    scheduled = stage.batch(config)
    batch = round(fmean(each.tokens for each in rounds))
    tokens = stage.end - stage.start
    # the tokens of the bare loop that a round is worth; a smaller batch than the scheduled one earns no credit
    progress = fmean(each.tokens / token_factor(max(1.0, each.tokens / scheduled)) for each in rounds)
    return {
        "until": stage.end,
        "scheduled": scheduled,
        "bare_seconds": round(tokens / A100 + stage.steps(config) * BARE_STEP, 1),
        "batch": batch,
        "rounds": round(tokens / progress),
        "pause": round(fmean(each.pause for each in rounds), 3),
        "cycle": round(fmean(each.cycle for each in rounds), 3),
        "cpu": round(fmean(each.seconds for each in rounds), 3),
        "wall": round(fmean(each.wall for each in rounds), 3),
    }


def _evaluations(config: ValidatorConfig, tokens: int) -> int:
    batch = round_tokens(config, GOAL)
    starts = enumerate(range(0, tokens, batch), 1)
    return sum(evaluation_due(config, Position(number, before, batch)) for number, before in starts)


def _checkpoints(seconds: float, took: float, size: int) -> int:
    """Count the checkpoints of a run of `seconds` by the validator's own rule, the one at the end included."""
    budget = WriteBudget(began=0.0)
    count = 1
    while budget.due(seconds + count * took, size):
        budget.add(took, size)
        count += 1
    return count


def lines(document: Mapping[str, Any]) -> Iterator[str]:
    """Yield the report as text."""
    yield "        until  scheduled      batch  pause s  cycle s  round s   wall s"
    for row in document["stages"]:
        seconds = "".join(f"{row[name]:9.3f}" for name in ("pause", "cycle", "cpu", "wall"))
        yield f"{row['until']:13,}{row['scheduled']:11,}{row['batch']:11,}{seconds}"
    yield f"\nOne bare A100 takes {document['bare_hours']} hours. {len(document['speeds'])} miners reach its loss"
    for clock, name in (
        ("cpu", f"with {document['cores']} cores for each program"),
        ("wall", "by this machine's wall time"),
    ):
        found = document[clock]
        yield f"  {found['speedup']:.2f} times as soon {name}, with {found['token_factor']:.2f} times the tokens"
    for place, memory in document["memory"].items():
        yield f"Peak memory, {place.replace('_', ' ')}: {memory['gb']} GB, {memory['ratio']} times the bare loop's"
    yield "The device's times and memory are a projection from counted work at an A100's rates; no GPU was used."
    yield "It holds." if document["holds"] else "It does not hold."
