"""Measure how much sooner miners on home links reach the loss of one machine, on the scale model.

    .venv/bin/python -m benchmarks.data.dictionary runs/gcide.txt
    .venv/bin/python -m benchmarks.home_links.speedup runs/gcide.txt alone --seed 1 [-- FLAGS]
    .venv/bin/python -m benchmarks.home_links.speedup runs/gcide.txt eight --seed 1 --tokens 6.3M [-- FLAGS]

Each is `fedgpt2 simulate` with its defaults, rule, gate and audits. Times are those that `--emulate` calculates for
GPT-2 small: miners of 110,000 tokens/s on 100/20 Mbit/s and 40 ms, and a validator with a pause of 0.5 s.
`speedup_groups.py` has the groups, and the cost of an optimizer step. `alone` is one machine without link or pause, by
default on 20 tokens a parameter. Prints a line of JSON for results/speedup.jsonl.
"""

import argparse
import asyncio
import json
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any
from unittest import mock

from msgspec import UNSET

from benchmarks.home_links.speedup_groups import GROUPS, SCALE, SPEED, STEP_TOKENS, seconds_alone
from fedgpt2.bench.report import commit, hardware
from fedgpt2.cli.parsing import parse
from fedgpt2.config import SimulationConfig
from fedgpt2.link.base import ConnectedMiner
from fedgpt2.observe.observer import Observer
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.simulate.program import run_simulation
from fedgpt2.validator.miners.collector import Collector

PAUSE = 0.5
EMULATION = {
    "emulate.speed": SPEED,
    "emulate.down": 100,
    "emulate.up": 20,
    "emulate.delay": 40,
    "emulate.pause": PAUSE,
    "emulate.validator_down": 1000,
    "emulate.validator_up": 1000,
    "emulate.scale": SCALE,
}
LINKS = " ".join(f"--{key} {value}" for key, value in EMULATION.items())
TENTHS = 10
ALONE = "--miners 1 --ranking.rule off --aggregation.gate false"


class Records(Observer):
    """Keeps the rounds, and prints the notices."""

    def __init__(self) -> None:
        self.rounds: list[RoundRecord] = []
        self.tokens = 0

    def round_done(self, record: RoundRecord) -> None:
        self.rounds.append(record)
        self.tokens += record.tokens
        if record.val_loss is not None:
            self.notice(f"round {record.round}: {record.val_loss:.4f} after {self.tokens:,} tokens")

    def notice(self, line: str) -> None:
        print(line, file=sys.stderr, flush=True)


@contextmanager
def taking_turns(seen: Records, tokens: int) -> Iterator[None]:
    """Let eight miners be present, of which one is replaced in the middle of each tenth of the `tokens`."""
    present = Collector.present

    async def eight(self: Collector, at_least: int) -> Sequence[ConnectedMiner]:
        gone = int(TENTHS * seen.tokens / tokens + 0.5)
        return (await present(self, at_least))[gone : gone + 8]

    with mock.patch.object(Collector, "present", eight):
        yield


def measure(group: str, config: SimulationConfig) -> dict[str, Any]:
    """Train, and return the results."""
    seen = Records()
    began = time.process_time()
    with taking_turns(seen, config.tokens) if group == "churn" else nullcontext():
        result = asyncio.run(run_simulation(config, observer=seen))
    alone = group == "alone"
    seconds, curve = 0.0, []
    for record in seen.rounds:
        longest = max(each.seconds for each in record.miners)
        seconds += seconds_alone(record.tokens, steps=1) if alone else config.emulate.pause + longest
        curve += [[round(seconds), round(record.val_loss, 4)]] if record.val_loss is not None else []
    answers = [miner for record in seen.rounds for miner in record.miners if miner.admitted]
    streams = [each.plan.streaming for each in seen.rounds if each.plan and each.plan.streaming]
    forecasts = [each.plan.forecast for each in seen.rounds if each.plan and each.plan.forecast]
    bits = 8 / config.model.shape.spec().parameters * len(seen.rounds) / len(answers)
    assigned = Counter[str]()
    for miner in answers:
        assigned[miner.hotkey] += miner.tokens
    verified = {miner.hotkey: miner.verified_tokens or 0 for miner in answers}
    return {
        "loss": curve[-1][1],
        "first_loss": round(seen.rounds[0].initial_val_loss or 0.0, 4),
        "seconds": round(seconds),
        "tokens": seen.tokens,
        "planned_tokens": config.tokens,
        "rounds": len(seen.rounds),
        "exchanges": Counter(f"{each.fragments}x{each.answer_bits}/{each.update_bits}" for each in streams),
        "duplex_rounds": sum(each.patience is not UNSET for each in streams),
        "steps": Counter(each.steps for each in streams),
        "bits_up": round(bits * sum(miner.bytes_up for miner in answers)),
        "bits_down": round(bits * sum(miner.bytes_down for miner in answers)),
        "reduced_steps": Counter(each.reason for each in seen.rounds if each.reason),
        "answers_without_weight": round(sum(not miner.weight for miner in answers) / len(answers), 4),
        "miners": [
            {
                "hostile": each.hostile,
                "weight": round(each.weight, 4),
                "verified": round(verified[each.hotkey] / assigned[each.hotkey], 4),
            }
            for each in result.miners
            if each.hotkey in assigned and not alone
        ],
        "forecast_seconds": forecasts[len(forecasts) // 2].seconds if forecasts else None,
        "curve": curve,
        "cpu_seconds": round(time.process_time() - began),
    }


def flags_of(name: str) -> str:
    """Return the flags of `fedgpt2 simulate` that describe a group's machines."""
    if name == "alone":
        return ALONE
    group = GROUPS[name]
    miners = len(group.speeds) + (TENTHS if name == "churn" else 0)
    speeds = " ".join(map(str, group.speeds))
    flags = f"--miners {miners} {LINKS} --emulate.speeds {speeds} --emulate.step_tokens {STEP_TOKENS}"
    if group.at_home:
        flags += " --emulate.host true --emulate.validator_down 100 --emulate.validator_up 20"
    return f"{flags} --emulate.mirror true" if group.mirror else flags


def configured(text: str, group: str, seed: int, tokens: str, further: str = "") -> SimulationConfig:
    """Return the settings of a run; `further`: more flags."""
    flags = f"--model.preset scale --run.threads 1 --run.seed {seed} --tokens {tokens} {flags_of(group)}"
    config = parse(SimulationConfig(), [*flags.split(), "--data.source", text, *further.split()], prog="")
    return replace(config, run=replace(config.run, eval_windows=2048, eval_every=150))


def heading(group: str, seed: int, flags: str) -> dict[str, Any]:
    """Return what a line of the results begins with."""
    return {
        "date": f"{datetime.now(UTC):%Y-%m-%d}",
        "group": group,
        "seed": seed,
        "flags": flags,
        "commit": commit(),
        "hardware": hardware(),
    }


def main() -> None:
    """Run and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text")
    parser.add_argument("group", choices=["alone", *GROUPS])
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--tokens", default="3.7M")
    own, _, further = " ".join(sys.argv[1:]).partition(" -- ")
    given = parser.parse_args(own.split())
    config = configured(given.text, given.group, given.seed, given.tokens, further)
    row = heading(given.group, given.seed, further)
    print(json.dumps(row | measure(given.group, config)))


if __name__ == "__main__":
    main()
