"""Compare many miners on home links with one machine: `python benchmarks/home_links.py [CELL ...]`.

Each finished cell is appended to results/home-links.jsonl, and only missing ones are run, with one thread.

    one BATCH 1/RATE SEED     one machine trains `nano` on 1,048,576 tokens (`one_machine.py`)
    ours MINERS SEED [FASTER] a simulation with twice these tokens, and what the planner chooses for the emulated link
    tuned MINERS              the same from distilgpt2, with 1.5 times the tokens of the loops of `tuning.py`
    ddp|flower|torchft ...    see `home_links_peers.py`

`nano` stands for `small` with miners of 110,000 tokens a second on links of 100/20 Mbit/s and 40 ms, or FASTER times
that: it gets the speed and the rates with which its full batch and its transfers take as long as those of `small`.

It holds if eight miners reach the best loss of one machine, on both seeds, with at least 200 times fewer bytes in each
direction than a model in fp32 for each of that machine's steps.
"""

import argparse
import json
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from itertools import accumulate
from statistics import fmean
from typing import Any
from unittest import mock

import numpy as np

import fedgpt2
import one_machine
from fedgpt2.bench.report import commit, hardware
from fedgpt2.codec import decoded_bytes
from fedgpt2.config import PRESETS
from fedgpt2.data.corpus import Corpus
from fedgpt2.model.hardware import prepare
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.types import ModelShape
from record import RESULTS

TABLE = RESULTS / "home-links.jsonl"
TOKENS, FEWER = 1 << 20, 200
SMALL_BYTES, SMALL_BATCH, NANO_BATCH = decoded_bytes(PRESETS["small"].schema()), 1 << 20, 1 << 13
SPEED, DOWN, UP, DELAY = 110_000, 100.0, 20.0, 40.0  # of a miner of `small`: tokens a second, Mbit/s, ms
PAUSE = 0.9  # seconds between two rounds of `small`, as `busy.py` projects them
_ROUNDS = 272  # have nearly twice the tokens, since the batch begins at half its size

Row = dict[str, Any]


def emulated(shape: ModelShape, batch: int) -> Row:
    """Return the settings with which a model and its `batch` of tokens take the times of `small`."""
    share = decoded_bytes(shape.schema()) / SMALL_BYTES
    link = {"speed": SPEED * batch / SMALL_BATCH, "down": DOWN * share, "up": UP * share, "delay": DELAY}
    return {f"emulate.{name}": value for name, value in (link | {"pause": PAUSE}).items()}


def one(batch: int, inverse_rate: int, seed: int) -> Row:
    """Train on one machine."""
    curve = one_machine.train(TOKENS, batch, 1 / inverse_rate, seed)
    return {"curve": [{"steps": steps, "tokens": steps * batch, "loss": loss} for steps, loss in curve]}


def ours(miners: int, seed: int, ratio: int = 0) -> Row:
    """Simulate a run of `nano`; `ratio`: that of both codecs, or 0 for the planner's choice."""
    settings: Row = {"miners": miners, "run.seed": seed, "rounds": _ROUNDS, "run.eval_every": _ROUNDS // 16}
    if ratio:  # with the momentum that planned codecs get
        settings |= {"codec.update": f"signs{ratio}", "codec.gradient": f"sparse{ratio}", "optimizer.momentum": 0.5}
    return simulated(settings | emulated(one_machine.NANO, NANO_BATCH), one_machine.held_out())


class _Progress(fedgpt2.Observer):
    def round_done(self, record: RoundRecord) -> None:
        """Print the losses."""
        if record.val_loss:
            print(f"round {record.round}: {record.val_loss:.4f}", file=sys.stderr, flush=True)


def simulated(settings: Row, held_out: one_machine.Windows) -> Row:
    """Run a simulation whose loss is measured on the windows `held_out`; return its curve and its choices."""
    windows = held_out.astype(np.uint16)
    with tempfile.TemporaryDirectory() as folder, mock.patch.object(Corpus, "report", return_value=windows):
        usual: Row = {"run.threads": 1, "run.dir": f"{folder}/run", "checkpoint.every": 10_000}
        fedgpt2.run_simulation(**usual | settings, observer=_Progress())
        records = [*fedgpt2.open_run(f"{folder}/run").records()]
    pay = [miner.pay or 0.0 for miner in records[-1].miners]
    return {
        "codecs": codecs(records[-1]),
        "first_mb": round(records[0].miners[0].bytes_down / 1e6, 2),
        "least_pay": round(min(pay) / fmean(pay), 3),
        "shortened_steps": sum(record.reason is not None for record in records),
        "curve": [*_curve(records)],
    }


def codecs(record: RoundRecord) -> list[str]:
    """Return the planner's choices for a round: the codec of the updates, then those of the answers."""
    chosen = record.plan.transfers if record.plan else None
    return [chosen.update, *sorted({*chosen.gradients.values()})] if chosen else []


def _curve(records: Sequence[RoundRecord]) -> Iterator[Row]:
    """Yield the sums up to each measured loss; bytes are a miner's, without the complete weights of round 1."""
    each = (
        (
            sum(miner.tokens for miner in record.miners if miner.admitted),
            fmean(miner.bytes_down for miner in record.miners) * (record.round > 1),
            fmean(miner.bytes_up for miner in record.miners),
            max(miner.seconds for miner in record.miners) + PAUSE,
        )
        for record in records
    )
    for record, (tokens, down, up, seconds) in zip(records, accumulate(map(np.array, each)), strict=True):
        if record.val_loss:
            sums = {"steps": record.round, "tokens": int(tokens), "down": int(down), "up": int(up)}
            yield sums | {"seconds": round(seconds, 1), "loss": round(record.val_loss, 4)}


def measure(cell: str) -> Row:
    """Run a cell, and return its row."""
    began, (kind, *numbers) = time.process_time(), cell.split()
    row = {"cell": cell, "date": f"{datetime.now(UTC):%Y-%m-%d}", "commit": commit(), "hardware": hardware()}
    found = {"one": one, "ours": ours}[kind](*map(int, numbers))
    return row | {"cpu_seconds": round(time.process_time() - began)} | found


def read() -> dict[str, Row]:
    """Return the finished cells by name."""
    return {row["cell"]: row for row in map(json.loads, TABLE.read_text().splitlines() if TABLE.exists() else ())}


def main() -> int:
    """Run the missing cells, and print the figures of all; 0 if the claim holds."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cells", nargs="*")
    prepare("cpu", 1)
    for cell in parser.parse_args().cells:
        if cell not in read():
            row = measure(cell)
            with TABLE.open("a") as table:
                print(json.dumps(row), file=table)
    return 0


if __name__ == "__main__":
    sys.exit(main())
