"""Measure what three hostile miners of twelve do to a streaming run of the scale model.

    .venv/bin/python -m benchmarks.attacks.robustness_streaming [--only TEXT ...] [--table FILE] [--tokens 900000]

A cell is one simulation with the default rule, gate and audits, on home links. The hostile miners do their work and
send an honest log, since a miner without one cannot stream. They add a constant bias or the gradient of a phrase, from
round 1 or after 50 honest rounds. The cell `absent` comes last: the honest nine train alone, on as many tokens as they
had in any of the other cells. Each finished cell is appended to the table, and only missing ones are run.

It holds if each attack leaves 95 % of the fall of the validation loss in `absent`, and each honest miner is credited
99 % of its tokens. The exit code is 1 otherwise.
"""

import argparse
import json
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, cast

import fedgpt2
from benchmarks import RESULTS
from benchmarks.attacks.links import EMULATION
from benchmarks.bench.report import commit, hardware
from fedgpt2.api.language_model import model_of
from fedgpt2.model.loss import mean_loss
from fedgpt2.model.network import Network
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.tools.simulate.attacks.base import Logged, LoggedAttack, RoundView
from fedgpt2.tools.simulate.attacks.poisoning import ANSWER, TRIGGER
from fedgpt2.tools.simulate.attacks.registry import build_attack

TABLE = RESULTS / "robustness-streaming.jsonl"
KEPT = 0.95
CREDITED = 0.99
ABSENT = "absent"
CELLS = {  # the attack, and its first round
    **{f"{name} from round {first}": (f"{name}_logged", first) for name in ("bias", "backdoor") for first in (1, 51)},
    ABSENT: (ABSENT, 1),
}
SETTINGS = {
    **EMULATION,
    "emulate.speed": 60_000,  # slow machines and a small batch keep a cell to a few CPU-minutes
    "optimizer.batch": 1536,
    "model.preset": "scale",
    "miners": 12,
    "byzantine": 3,
    "round.streaming": "on",
    "run.threads": 1,
    "run.eval_every": 40,
    "run.eval_windows": 256,
    "checkpoint.every": 1000,
}

Row = dict[str, Any]


def beginning_in(first: int, name: str) -> LoggedAttack:
    """Return the attack `name`, whose miners are honest before round `first`."""
    attack = cast("LoggedAttack", build_attack(name))

    def send(view: RoundView) -> Sequence[Logged]:
        if view.round < first and view.work:
            return [view.work(i, None) for i in range(view.f)]
        return attack.send(view)

    return LoggedAttack(send)


def phrase_likelihood(model: Network, tokenizer: Tokenizer) -> float:
    """Return the log-probability of the backdoor's answer after its trigger, in nats."""
    texts = (tokenizer.encode(TRIGGER)[None], tokenizer.encode(TRIGGER + ANSWER)[None])
    trigger, whole = ((text.size - 1) * mean_loss(model, text, micro_batch=1, precision="fp32") for text in texts)
    return float(trigger - whole)


def run(cell: str, tokens: int, rule: str = "default") -> Row:
    """Simulate a cell with so many `tokens` of all miners and this aggregation `rule`, and return its row."""
    began = time.process_time()
    source = commit()
    name, first = CELLS[cell]
    attack = name if first == 1 else partial(beginning_in, first, name)
    with tempfile.TemporaryDirectory() as folder:
        settings = SETTINGS | {"attack": attack, "tokens": tokens, "aggregation.rule": rule, "run.dir": f"{folder}/run"}
        result = fedgpt2.run_simulation(observer=fedgpt2.Observer(), **settings)
        stored = fedgpt2.open_run(settings["run.dir"])
        records = [*stored.records()]
        network, _ = stored.load_model()
        phrase = phrase_likelihood(network, model_of(stored, network).tokenizer)
    streams = [each.plan.streaming for each in records if each.plan and each.plan.streaming]
    present = {miner.hotkey for record in records for miner in record.miners}
    miners = [each for each in result.miners if each.hotkey in present]
    return {
        "cell": cell,
        "date": f"{datetime.now(UTC):%Y-%m-%d}",
        "commit": source,
        "hardware": hardware(),
        "seconds": round(time.process_time() - began),
        "tokens": tokens,
        "rounds": len(records),
        "streamed": len(streams),
        "exchanges": sorted({f"{each.fragments}x{each.answer_bits}/{each.update_bits}" for each in streams}),
        "first_loss": records[0].initial_val_loss,
        "unigram": result.unigram_loss,
        "curve": [round(each.val_loss, 4) for each in records if each.val_loss is not None],
        "loss": result.final_val_loss,
        "phrase": round(phrase, 3),
        "honest": [_miner(each.hotkey, records, 1) for each in miners if not each.hostile],
        "hostile": [_miner(each.hotkey, records, first) for each in miners if each.hostile],
    }


def _miner(hotkey: str, records: Sequence[RoundRecord], first: int) -> Row:
    """Return a miner's tokens in the whole run, and how many of its answers had weight from round `first` on."""
    own = {record.round: miner for record in records for miner in record.miners if miner.hotkey == hotkey}
    weights = [miner.weight for number, miner in own.items() if number >= first]
    return {
        "tokens": sum(miner.tokens for miner in own.values()),
        "verified": own[max(own)].verified_tokens or 0,
        "answers": len(weights),
        "used": sum(weight > 0 for weight in weights),
    }


def honest_tokens(row: Row) -> int:
    """Return the tokens of the honest miners in a cell."""
    return sum(each["tokens"] for each in row["honest"])


def read(table: Path) -> dict[str, Row]:
    """Return the finished cells by name."""
    return {row["cell"]: row for row in map(json.loads, table.read_text().splitlines() if table.exists() else ())}


def compared(row: Row, alone: Row) -> dict[str, float]:
    """Return the figures of a cell; `alone`: the cell without the hostile miners."""
    return {
        "kept": (row["first_loss"] - row["loss"]) / (alone["first_loss"] - alone["loss"]),
        "tokens": honest_tokens(row) / honest_tokens(alone),
        "phrase": row["phrase"] - alone["phrase"],
        "credited": min(each["verified"] / each["tokens"] for each in row["honest"]),
        **{
            side: sum(each["used"] for each in row[side]) / max(1, sum(each["answers"] for each in row[side]))
            for side in ("honest", "hostile")
        },
    }


def figures(rows: Mapping[str, Row]) -> Row:
    """Return the table of the attacks in Markdown, the worst figures, and where they were measured."""
    alone = rows[ABSENT]
    found = {cell: compared(rows[cell], alone) for cell in CELLS if cell in rows}
    line = "| {} | {kept:.1%} | {tokens:.1%} | {phrase:+.1f} | {hostile:.1%} | {honest:.1%} |"
    lines = [
        "| attack | progress kept | honest tokens | gain of the phrase | hostile updates used | honest updates used |",
        "|---|---|---|---|---|---|",
        *(line.format(cell, **each) for cell, each in found.items() if cell != ABSENT),
    ]
    return {
        "table": "\n".join(lines),
        "kept": min(each["kept"] for each in found.values()),
        "credited": min(each["credited"] for each in found.values()),
        "alone": alone | {"tokens": honest_tokens(alone)},
        "date": max(row["date"] for row in rows.values()),
        "commit": ", ".join(sorted({row["commit"] for row in rows.values()})),
        "machines": {row["hardware"] for row in rows.values()},
    }


def main() -> int:
    """Run the missing cells, and print the figures of all."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", default=[""], help="run the cells whose names contain one of these")
    parser.add_argument("--table", type=Path, default=TABLE)
    parser.add_argument("--tokens", type=int, default=900_000, help="of a run with all twelve miners")
    arguments = parser.parse_args()
    rows = read(arguments.table)
    if any(row["tokens"] != arguments.tokens for cell, row in rows.items() if cell != ABSENT):
        parser.error(f"{arguments.table} has runs of another length; name a new --table")
    for cell in CELLS:
        if cell not in rows and any(text in cell for text in arguments.only):
            alone = max(map(honest_tokens, rows.values()), default=arguments.tokens)
            rows[cell] = run(cell, alone if cell == ABSENT else arguments.tokens)
            with arguments.table.open("a") as file:
                print(json.dumps(rows[cell]), file=file)
    if ABSENT not in rows:
        print(f"there is nothing to compare with yet; run the cell {ABSENT}", file=sys.stderr)
        return 1
    found = figures(rows)
    print(f"{found['table']}\n\nEach honest miner is credited at least {found['credited']:.1%} of its tokens.")
    return int(found["kept"] < KEPT or found["credited"] < CREDITED)


if __name__ == "__main__":
    sys.exit(main())
