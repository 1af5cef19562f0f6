"""Measure how much sooner four home machines reach the loss of one, with adapters of rank 16. Prints JSON.

    python -m benchmarks.home_links.lora_speedup TEXT --keep DIR

distilgpt2 really trains, in `fedgpt2 simulate` and in sequences of 128 tokens. One machine has 102,400 tokens, neither
link nor pause, and the best of three settings. Times are calculated as if these were 20M tokens at 8,000 a second, and
the adapters those of Llama-3.2-1B. All have 100/20 Mbit/s and 40 ms, the host too, and there is no mirror.

The group has the planner, rule, gate and audits of a real run, the single machine's best learning rate, and --factor
times the tokens. One sequence here stands for more than a whole default batch, so each miner's step gets one. The claim
holds if the group ends its whole run, at the single machine's last loss or below, at least 2.2 times as soon.
"""

import argparse
import asyncio
import json
import sys
import tempfile
import time
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.fine_tuning.conversations import kept
from benchmarks.home_links.speedup import ALONE, Records
from fedgpt2.bench.report import commit, hardware
from fedgpt2.cli.parsing import parse
from fedgpt2.config import Lora, Model, SimulationConfig
from fedgpt2.pretrained.folder import sized
from fedgpt2.simulate.program import run_simulation

RANK = 16
SEQ_LEN = 128
MACHINES = 4
TARGET = 2.2
REAL_TOKENS = 20_000_000
REAL_SPEED = 8000
REAL_MODEL = Model('llama:16x32x2048x8192x128256{"num_key_value_heads":8}+lora{"rank":16}')
PAUSE = 0.5  # seconds; the gate's two passes over four sequences of 1,024 tokens, at twice the speed of training
SETTINGS = ("1.2e-3x1", "2.5e-3x1", "2.5e-3x2")


def group_flags(model: str, speed: float) -> str:
    """Return the flags of four machines whose links are slower by as much as their adapters are smaller."""
    smaller = sized(Model(init=model), Lora(RANK)).shape.spec().parameters / REAL_MODEL.shape.spec().parameters
    return (
        f"--miners {MACHINES} --emulate.speed {speed} --emulate.delay 40 --emulate.pause {PAUSE} "
        f"--emulate.down {100 * smaller} --emulate.up {20 * smaller} "
        f"--emulate.validator_down {100 * smaller} --emulate.validator_up {20 * smaller} --emulate.host true "
        f"--optimizer.critical_batch {MACHINES * SEQ_LEN} --run.eval_every 64"
    )


def measure(given: argparse.Namespace, flags: str, speed: float) -> dict[str, Any]:
    """Train, and return the validation loss over the calculated seconds."""
    shared = f"--lora.rank {RANK} --data.seq_len {SEQ_LEN} --run.threads 1 --run.seed {given.seed}"
    words = f"{shared} --run.eval_windows {given.eval_windows} {flags}".split()
    config = parse(SimulationConfig(), ["--model.init", given.model, "--data.source", given.text, *words], prog="")
    seen = Records()
    began = time.process_time()
    asyncio.run(run_simulation(config, observer=seen))

    seconds = 0.0
    curve = [[seconds, seen.rounds[0].initial_val_loss]]
    for record in seen.rounds:
        if config.miners == 1:
            seconds += record.tokens / speed
        else:
            seconds += config.emulate.pause + max(each.seconds for each in record.miners)
        if record.val_loss is not None:
            curve.append([seconds, record.val_loss])
    streams = [each.plan.streaming for each in seen.rounds if each.plan and each.plan.streaming]
    verified = {each.hotkey: each.verified_tokens or 0 for record in seen.rounds for each in record.miners}
    return {
        "flags": flags,
        "loss": curve[-1][1],
        "seconds": seconds,
        "tokens": seen.tokens,
        "rounds": len(seen.rounds),
        "exchanges": Counter(f"{each.fragments}x{each.answer_bits}/{each.update_bits}" for each in streams),
        "steps": Counter(each.steps for each in streams),
        "reduced_steps": Counter(each.reason for each in seen.rounds if each.reason),
        "verified": sum(verified.values()) / seen.tokens,
        "curve": curve,
        "cpu_seconds": round(time.process_time() - began),
    }


def main() -> int:
    """Train, compare and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text")
    parser.add_argument("--keep", type=Path, help="a folder for the single machine's runs, which a later start reuses")
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--tokens", type=int, default=102_400)
    parser.add_argument("--factor", type=float, default=1.7)
    parser.add_argument("--settings", nargs="+", default=SETTINGS, help="of one machine: RATExSEQUENCES")
    parser.add_argument("--eval_windows", type=int, default=64)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--flags", default="", help="further flags of the group, in one string")
    given = parser.parse_args()
    speed = REAL_SPEED * given.tokens / REAL_TOKENS

    alone = []
    with tempfile.TemporaryDirectory() as temporary:
        folder = given.keep or Path(temporary)
        folder.mkdir(parents=True, exist_ok=True)
        for setting in given.settings:
            rate, windows = setting.split("x")
            flags = f"{ALONE} --tokens {given.tokens} --optimizer.lr {rate} --data.windows {windows}"
            file = folder / f"alone-{setting}-{given.tokens}-{given.seed}.json"
            alone.append(kept(file, partial(measure, given, f"{flags} --run.eval_every {given.tokens}", speed)))
    best = min(alone, key=lambda each: each["loss"])

    best_rate, _ = given.settings[alone.index(best)].split("x")
    tokens = round(given.factor * given.tokens)
    flags = f"{group_flags(given.model, speed)} --optimizer.lr {best_rate} --tokens {tokens} {given.flags}"
    group = measure(given, flags, speed)
    speedup = best["seconds"] / group["seconds"]
    same_text = abs(group["curve"][0][1] - best["curve"][0][1]) < 1e-4  # or the losses could not be compared
    holds = same_text and group["loss"] <= best["loss"] and speedup >= TARGET
    document = {"commit": commit(), "hardware": hardware(), "model": given.model, "alone": alone, "best": best}
    print(json.dumps(document | {"group": group, "same_text": same_text, "speedup": speedup, "holds": holds}))
    return 0 if holds else 1


if __name__ == "__main__":
    sys.exit(main())
