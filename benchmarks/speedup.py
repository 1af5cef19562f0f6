"""Measure how much sooner miners on home links reach the loss of one machine, on the scale model.

    .venv/bin/python benchmarks/dictionary.py runs/gcide.txt
    .venv/bin/python benchmarks/speedup.py runs/gcide.txt alone --seed 1 [-- FLAGS]
    .venv/bin/python benchmarks/speedup.py runs/gcide.txt eight --seed 1 --tokens 5.6M [-- FLAGS]

Each is `fedgpt2 simulate` with its defaults, rule, gate and audits. Times are those that `--emulate` calculates for
GPT-2 small: miners of 110,000 tokens/s on 100/20 Mbit/s and 40 ms, a validator with 1 Gbit/s and a pause of 0.5 s.
`alone` is one machine without link or pause, on 20 tokens a parameter. The learning rate ends at 0 with the --tokens;
--until ends a run earlier, at a loss. `alone2` and `eight2` have a model of twice the parameters, at the same speed.
Prints a line of JSON for results/speedup-sorted.jsonl.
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

from fedgpt2.bench.report import commit, hardware
from fedgpt2.cli.parsing import parse
from fedgpt2.config import PRESETS, SimulationConfig
from fedgpt2.event_loop import Stop
from fedgpt2.link.base import ConnectedMiner
from fedgpt2.observe.observer import Observer
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.simulate.program import run_simulation
from fedgpt2.validator.miners.collector import Collector
from speedup_figures import SPEED

PAUSE = 0.5
SCALE = round(PRESETS["small"].spec().parameters / PRESETS["scale"].spec().parameters)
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
DOUBLE = (  # with the defaults of `scale`, whose rate falls with the width
    "--model.preset 3x3x96x64x512 --optimizer.name muon --optimizer.lr 0.027 --optimizer.min_lr_factor 0 "
    "--optimizer.warmup 0 --optimizer.warmup_tokens 160000 --gradient.micro_batch 32"
)
GROUPS = {
    "alone": ALONE,
    "two": f"--miners 2 {LINKS}",
    "four": f"--miners 4 {LINKS}",
    "eight": f"--miners 8 {LINKS}",
    "sixteen": f"--miners 16 {LINKS}",
    "unequal": f"--miners 8 {LINKS} --emulate.speeds 0.125 0.125 0.25 0.25 0.5 0.5 1 1",
    "churn": f"--miners {8 + TENTHS} {LINKS}",
    "alone2": f"{ALONE} {DOUBLE} --optimizer.batch 4096 --optimizer.first_batch 4096 --data.windows 64",
    "eight2": f"--miners 8 {LINKS} {DOUBLE} --optimizer.batch 5632 --optimizer.first_batch 5632 --emulate.pause 1",
}


class Records(Observer):
    """Keeps the rounds, prints the notices, and stops the run at the loss `until`."""

    def __init__(self, until: float) -> None:
        self.until = until
        self.stop = Stop()
        self.rounds: list[RoundRecord] = []
        self.tokens = 0

    def round_done(self, record: RoundRecord) -> None:
        self.rounds.append(record)
        self.tokens += record.tokens
        if record.val_loss is not None:
            self.notice(f"round {record.round}: {record.val_loss:.4f} after {self.tokens:,} tokens")
            if record.val_loss <= self.until:
                self.stop.set()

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


def measure(group: str, config: SimulationConfig, until: float) -> dict[str, Any]:
    """Train, and return the results."""
    seen, began = Records(until), time.process_time()
    with taking_turns(seen, config.tokens) if group == "churn" else nullcontext():
        result = asyncio.run(run_simulation(config, seen.stop, seen))
    alone = group.startswith("alone")
    seconds, curve = 0.0, []
    for record in seen.rounds:
        longest = max(each.seconds for each in record.miners)
        seconds += record.tokens * SCALE / SPEED if alone else config.emulate.pause + longest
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


def configured(text: str, group: str, seed: int, tokens: str, further: str = "") -> SimulationConfig:
    """Return the settings of a run; `further`: more flags."""
    flags = f"--model.preset scale --run.threads 1 --run.seed {seed} --tokens {tokens} {GROUPS[group]}"
    config = parse(SimulationConfig(), [*flags.split(), "--data.source", text, *further.split()], prog="")
    if group.endswith("2"):
        config = replace(config, data=replace(config.data, max_slots=config.miners))
    return replace(config, run=replace(config.run, eval_windows=2048, eval_every=50))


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
    parser.add_argument("group", choices=GROUPS)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--tokens", default="3.7M")
    parser.add_argument("--until", type=float, default=0.0)
    own, _, further = " ".join(sys.argv[1:]).partition(" -- ")
    given = parser.parse_args(own.split())
    config = configured(given.text, given.group, given.seed, given.tokens, further)
    row = heading(given.group, given.seed, further)
    print(json.dumps(row | measure(given.group, config, given.until)))


if __name__ == "__main__":
    main()
