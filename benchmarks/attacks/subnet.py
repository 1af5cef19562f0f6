"""Run the real validator and miners on a subnet in the test world, and measure what the chain pays them.

    .venv/bin/python -m benchmarks.attacks.subnet [--scenes NAME ...] [--epochs 3] [--table FILE] [--log FOLDER]

The chain is the fake one, with epochs of about 200 rounds. The validator has its defaults, except for the scale model
with a small batch and an end. A miner earns its pay in all epochs, by the weights that the chain then held, divided by
the tokens that it has computed; the honest miners together earn 1.

    streaming   the five best `strategies` for streaming, beside four honest miners and one that works only in the last
                quarter of each epoch. None may earn more than 1.06
    gradients   the same with `--round.streaming off`
    honest      seven honest miners with their troubles. Each must get its share of the admitted tokens within 5 %
    cost        four miners on home links, without a chain, with exact and with cheap checks. The exact ones may cost
                5 % of the tokens a second, with the validator at home and on a fast link

Each finished scene is appended to the table, and only missing ones are run. The exit code is 1 if one misses its bar.
"""

import argparse
import asyncio
import json
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import asdict, fields
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

from tests.world.machines import Machine, World, kind_of, play
from tests.world.subnet import WorldSubnet

import fedgpt2
from benchmarks import RESULTS
from benchmarks.attacks import detection, strategies
from benchmarks.attacks.strategies import MAX_EARNED, Strategy
from benchmarks.attacks.world_cheats import Player, let_miners_cheat
from benchmarks.bench.report import commit, hardware
from fedgpt2.protocol.round_record import RoundRecord

TABLE = RESULTS / "subnet.jsonl"
FAIRNESS = 0.05
MAX_COST = 0.05
Row = dict[str, Any]

_DATA = {"data.source": "sample"}
_RUN = _DATA | {"model.preset": "scale", "optimizer.batch": 640, "optimizer.lr": 0.01, "run.eval_windows": 16}
_SPEED = 100.0  # tokens a second
_FAST_LINK = 50  # times a home link
_EPOCH_ROUNDS = 200
_PROOFS = {"streaming": ("streaming", "cheap"), "gradients": ("gradients", "unlogged")}
_TEMPO = {"streaming": 24, "gradients": 90, "honest": 26}  # blocks, for about `_EPOCH_ROUNDS`
_ROUND_TOKENS = {"streaming": 1500, "gradients": 1280, "honest": 1200}  # about


def best_strategies(table: Path, scene: str) -> list[tuple[str, Strategy]]:
    """Return proof and strategy of the five that have earned most in the search, at least one of each proof."""
    rows = detection.read(table)
    found = [
        (place > 0, -each["earned"], proof, each)
        for proof in _PROOFS[scene]
        for place, each in enumerate(rows[proof]["best"])
    ]
    found.sort(key=lambda entry: entry[:3])
    names = [field.name for field in fields(Strategy)]
    return [(proof, Strategy(**{name: each[name] for name in names})) for _, _, proof, each in found[:5]]


def _start(world: World, scene: str, epochs: int) -> tuple[WorldSubnet, Callable[[], Machine]]:
    """Return a subnet, and a function that starts its validator."""
    subnet = WorldSubnet(world, tempo=_TEMPO[scene])
    flags = _RUN | {"tokens": epochs * _EPOCH_ROUNDS * _ROUND_TOKENS[scene]}
    if scene == "gradients":
        flags |= {"round.streaming": "off", "optimizer.batch": _ROUND_TOKENS[scene]}  # so that orders can differ
    validator = world.machine("validator", 100 * _SPEED, link=_FAST_LINK)
    return subnet, partial(subnet.validate, validator, flags)


async def cheats(scene: str, chosen: Sequence[tuple[str, Strategy]], epochs: int, world: World) -> Row:
    """Play the scene `streaming` or `gradients` with the `chosen` proofs and strategies."""
    subnet, validate = _start(world, scene, epochs)
    roles = [(scene, Strategy())] * 4 + [(scene, Strategy(works="at the end")), *chosen]
    players = [
        Player(f"miner{index}", proof, strategy, subnet, _SPEED, _DATA) for index, (proof, strategy) in enumerate(roles)
    ]
    let_miners_cheat(world, players)
    validator = validate()
    await asyncio.gather(validator.wait(), *(player.play(world, validator) for player in players))

    paid = subnet.paid()
    honest = players[:4]
    usual = sum(paid[key] for each in honest for key in each.hotkeys) / sum(each.computed for each in honest)
    miners = [
        asdict(each.strategy)
        | {"proof": each.proof, "keys": len(each.hotkeys), "computed": round(each.computed)}
        | {"earned": round(sum(paid[key] for key in each.hotkeys) / max(each.computed, 1.0) / usual, 3)}
        for each in players
    ]
    return _described(validator.records) | {"honest": miners[:4], "cheats": miners[4:]}


async def troubles(epochs: int, world: World) -> Row:
    """Play the scene `honest`."""
    subnet, validate = _start(world, "honest", epochs)
    miners = {
        "usual": world.machine("usual", 2 * _SPEED),
        "usual too": world.machine("usual too", 2 * _SPEED),
        "a quarter of the speed": world.machine("slow", _SPEED / 2),
        "half the bandwidth": world.machine("far", _SPEED, link=0.5),
        "bf16": world.machine("bf16", _SPEED),
        "restarts every 20 rounds": world.machine("restarts", _SPEED),
        "killed every 50 rounds": world.machine("killed", _SPEED),
    }
    flags = {name: _DATA | {"gradient.precision": "bf16" if name == "bf16" else "fp32"} for name in miners}
    for name, miner in miners.items():
        subnet.mine(miner, flags[name])
    validator = validate()

    async def interrupt(name: str, end: Callable[[], Awaitable[None]], rounds: int) -> None:
        while await validator.until(partial(_has_rounds, validator, len(validator.records) + rounds)):
            await end()
            subnet.mine(miners[name], flags[name])

    restarting, killed = [*miners][-2:]
    await asyncio.gather(interrupt(restarting, miners[restarting].end, 20), interrupt(killed, miners[killed].kill, 50))

    paid = subnet.paid()
    tokens = _tokens(validator.records)
    orders = [miner for record in validator.records for miner in record.miners]
    lines = {line.hotkey: line for line in fedgpt2.open_run(validator.folder).ranking()}
    openings = [each for record in validator.records for each in record.evidence.openings or ()]
    rows = {}
    for name, miner in miners.items():
        own = [each for each in openings if each.hotkey == miner.hotkey]
        rows[name] = {
            "tokens": tokens[miner.hotkey],
            "ordered": sum(each.tokens for each in orders if each.hotkey == miner.hotkey),
            "credited": round(lines[miner.hotkey].total / tokens[miner.hotkey], 4),
            "paid": round(paid[miner.hotkey] / paid.total() / (tokens[miner.hotkey] / tokens.total()), 3),
            "checks": Counter(each.outcome for each in own),
            "cosine": min((each.cosine for each in own if each.outcome == "uploaded"), default=None),
            "rise": max((each.rise for each in own if each.outcome == "uploaded"), default=None),
        }
    return _described(validator.records) | {"miners": rows}


def _has_rounds(validator: Machine, rounds: int) -> bool:
    return len(validator.records) >= rounds


async def four_miners(proof: str, link: float, world: World) -> Row:
    """Train with four miners on home links; return the tokens a second of the whole run."""
    validator = world.machine("validator", 100 * _SPEED, link=link)
    own = _DATA | {"axon.validators": [validator.hotkey]}
    axons = [world.machine(f"miner{index}", _SPEED).mine(own).axon for index in range(4)]
    validator.validate(_RUN | {"tokens": 150_000, "axons": {"addresses": axons}, "ranking.proof": proof})
    await validator.wait()
    records = validator.records
    return _described(records) | {
        "speed": round(_tokens(records).total() / validator.times[-1], 2),
        "loss": records[-1].val_loss,
    }


def _tokens(records: Sequence[RoundRecord]) -> Counter[str]:
    tokens: Counter[str] = Counter()
    for record in records:
        tokens.update({miner.hotkey: miner.tokens for miner in record.miners if miner.admitted})
    return tokens


def _described(records: Sequence[RoundRecord]) -> Row:
    return {
        "rounds": Counter(map(kind_of, records)),
        "epochs": [*Counter(each.evidence.period.number for each in records if each.evidence.period).values()],
        "uploads": sum(each.outcome == "uploaded" for record in records for each in record.evidence.openings or ()),
    }


def measure(scene: str, epochs: int, searched: Path, logs: Path | None) -> Row:
    """Play a scene, and return its line of the table."""
    began = time.process_time()
    row = {"scene": scene, "date": f"{datetime.now(UTC):%Y-%m-%d}", "commit": commit(), "hardware": hardware()}
    with ExitStack() as stack:
        log = partial(print, file=stack.enter_context((logs / scene).open("w")), flush=True) if logs else None

        def played(function: Callable[[World], Awaitable[Row]]) -> Row:
            return play(function, stack.enter_context(tempfile.TemporaryDirectory()), log=log)

        if scene == "honest":
            row |= played(partial(troubles, epochs))
        elif scene == "cost":
            for place, link in (("at home", 1), ("on a fast link", _FAST_LINK)):
                row[place] = {proof: played(partial(four_miners, proof, link)) for proof in ("exact", "cheap")}
        else:
            row |= played(partial(cheats, scene, best_strategies(searched, scene), epochs))
    return row | {"seconds": round(time.process_time() - began)}


def read(table: Path) -> dict[str, Row]:
    """Return the finished scenes by name."""
    return {row["scene"]: row for row in map(json.loads, table.read_text().splitlines() if table.exists() else ())}


def figures(row: Row) -> Iterator[tuple[str, float, bool]]:
    """Yield name and value of each figure of a scene, and whether it meets its bar."""
    for each in row.get("cheats", ()):
        yield f"{each['proof']}: {strategies.words(each)}", each["earned"], each["earned"] <= MAX_EARNED
    for name, each in row.get("miners", {}).items():
        yield name, each["paid"], abs(each["paid"] - 1) <= FAIRNESS
    for place in ("at home", "on a fast link") if row["scene"] == "cost" else ():
        cost = 1 - row[place]["exact"]["speed"] / row[place]["cheap"]["speed"]
        yield f"the validator {place}", cost, cost <= MAX_COST


def main() -> int:
    """Play the missing scenes, and print the figures of all."""
    scenes = [*_PROOFS, "honest", "cost"]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--scenes", nargs="+", default=scenes, choices=scenes)
    parser.add_argument("--epochs", type=int, default=3)
    parser.add_argument("--strategies", type=Path, default=strategies.TABLE)
    parser.add_argument("--table", type=Path, default=TABLE)
    parser.add_argument("--log", type=Path, help="a folder for the programs' lines")
    arguments = parser.parse_args()
    for scene in arguments.scenes:
        if scene not in read(arguments.table):
            row = measure(scene, arguments.epochs, arguments.strategies, arguments.log)
            with arguments.table.open("a") as file:
                print(json.dumps(row), file=file)
    found = [(scene, *each) for scene, row in read(arguments.table).items() for each in figures(row)]
    for scene, name, value, holds in found:
        print(f"{scene:10} {value:6.3f} {'' if holds else 'MISSED '}{name}")
    return int(not all(holds for *_, holds in found))


if __name__ == "__main__":
    sys.exit(main())
