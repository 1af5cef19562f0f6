"""Measure what real checks find of each shortcut, under each kind of proof.

    .venv/bin/python -m benchmarks.attacks.detection [--proofs NAME ...] [--rounds 100] [--table FILE]

A proof is one simulation of the scale model, with four honest miners and four that take the `shortcuts` in turn. Every
order is checked, and all miners keep their trust, so that each round gives four results. The table gets them as the
records have them; `strategies` draws from it.

    gradients   one gradient a round, with a work log
    streaming   Streaming DiLoCo with the exact check. The cheap check of the same orders is kept too
    cheap       the same without states, as a miner that lacks the memory streams. Its cheats use the broadcast weights
    unlogged    one gradient a round, without a work log
"""

import argparse
import json
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import numpy as np
from torch import Tensor

import fedgpt2
from benchmarks import RESULTS
from benchmarks.attacks.links import EMULATION
from benchmarks.attacks.shortcuts import SHORTCUTS, Cheat
from benchmarks.bench.report import commit, hardware
from fedgpt2.model.tokenizer.interface import Tokens
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.tools.simulate.attacks.base import Gradients, Logged, LoggedAttack, RoundView
from fedgpt2.types import Trust
from fedgpt2.validator.ranking.verified.account import Account

TABLE = RESULTS / "detection.jsonl"
Row = dict[str, Any]

_STREAMING = {**EMULATION, "emulate.speed": 60_000, "optimizer.batch": 2048, "round.streaming": "on"}
PROOFS: dict[str, Row] = {
    "gradients": {},
    "streaming": _STREAMING,
    "cheap": _STREAMING | {"ranking.proof": "cheap"},
    "unlogged": {},
}
_USUAL = {"model.preset": "scale", "miners": 8, "byzantine": 4, "run.threads": 1, "run.eval_every": 1000}
_PEERS = 3  # honest miners whose cheap checks are kept, because a verdict compares with them


class _InTurn:
    """An attack whose miners take another shortcut in each round."""

    def __init__(self, *, at_broadcast: bool) -> None:
        self.taken: dict[tuple[int, str], str] = {}  # round and hotkey -> shortcut
        self._at_broadcast = at_broadcast
        self._rng = np.random.default_rng(0)

    def __call__(self, view: RoundView) -> list[Logged]:
        return [self._work(view, index) for index in range(view.f)]

    def _work(self, view: RoundView, index: int) -> Logged:
        order = view.orders[index]
        name = [*SHORTCUTS][len(self.taken) % len(SHORTCUTS)]
        self.taken[view.round, order.receiver] = name
        kept: dict[str, Tensor] = {}

        def shortcut(gradient: Gradients, weights: Tensor, windows: Tokens) -> Tensor:
            cheat = Cheat(order.model, self._rng, gradient, kept, view.before, view.windows((index + 1) % view.f))
            at_broadcast = self._at_broadcast and SHORTCUTS[name].computing < 1
            return SHORTCUTS[name].take(cheat, view.weights if at_broadcast else weights, windows)

        if view.work is None:
            raise ValueError("shortcuts need a simulation")
        return view.work(index, shortcut)


def measure(proof: str, rounds: int) -> Row:
    """Simulate a proof, and return its line of the table."""
    began = time.process_time()
    source = commit()
    in_turn = _InTurn(at_broadcast=proof == "cheap")
    attack = LoggedAttack(in_turn)
    with tempfile.TemporaryDirectory() as folder, ExitStack() as patches:
        for owner, name, value in (
            (Account, "chance", 1.0),
            (Account, "idle", False),
            (Account, "trust", Trust(1.0, True, 1.0)),
        ):
            patches.enter_context(mock.patch.object(owner, name, value))
        patches.enter_context(mock.patch("fedgpt2.validator.audit.exact.covered_chance", return_value=1.0))
        patches.enter_context(mock.patch("fedgpt2.validator.audit.open_checks.upload_share", return_value=1 << 30))
        patches.enter_context(mock.patch("fedgpt2.validator.audit.open_checks.MAX_UPLOADS", 8))
        settings = _USUAL | PROOFS[proof] | {"rounds": rounds, "run.dir": f"{folder}/run"}
        settings["attack"] = (lambda: attack.__call__) if proof == "unlogged" else (lambda: attack)
        fedgpt2.run_simulation(observer=fedgpt2.Observer(), **settings)
        records = [*fedgpt2.open_run(settings["run.dir"]).records()]
    streams = proof in ("streaming", "cheap")
    usable = [record for record in records if bool(record.plan and record.plan.streaming) == streams]
    return {
        "proof": proof,
        "date": f"{datetime.now(UTC):%Y-%m-%d}",
        "commit": source,
        "hardware": hardware(),
        "seconds": round(time.process_time() - began),
        "rounds": rounds,
        "results": _results(usable, in_turn.taken),
    }


def _results(records: Sequence[RoundRecord], taken: dict[tuple[int, str], str]) -> dict[str, list[Row]]:
    """Return for each shortcut what the checks of its orders have found."""
    openings = {(each.round, each.hotkey): each for record in records for each in record.evidence.openings or ()}
    results = defaultdict(list)
    for record in records:
        checks = {each.hotkey: each for each in record.evidence.checks or ()}
        traces = {each.hotkey: each for each in record.evidence.traces}
        honest = [each for hotkey, each in checks.items() if (record.round, hotkey) not in taken]
        for hotkey in sorted(checks.keys() | traces.keys()):
            if (record.round, hotkey) not in taken:
                continue
            found: Row = {"round": record.round}
            if hotkey in traces:
                found["trace"] = _values(traces[hotkey], ("share", "trials", "error", "sigmas", "signal", "full"))
            else:
                found["checks"] = [_values(each, _CHECK) for each in (checks[hotkey], *honest[:_PEERS])]
            if opening := openings.get((record.round, hotkey)):
                # This miner's weights are damaged by its earlier shortcuts, so the loss is judged by an honest one's.
                found["exact"] = [opening.cosine, openings[record.round, honest[0].hotkey].rise]
            results[taken[record.round, hotkey]].append(found)
    return results


_CHECK = ("steps", "cosine", "coverage", "alignment")


def _values(found: msgspec.Struct, names: Iterable[str]) -> list[float]:
    return [round(getattr(found, name), 4) for name in names]


def read(table: Path) -> dict[str, Row]:
    """Return the measured proofs by name."""
    return {row["proof"]: row for row in map(json.loads, table.read_text().splitlines() if table.exists() else ())}


def main() -> int:
    """Measure the proofs that the table lacks."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--proofs", nargs="+", default=[*PROOFS], choices=[*PROOFS])
    parser.add_argument("--rounds", type=int, default=100)
    parser.add_argument("--table", type=Path, default=TABLE)
    arguments = parser.parse_args()
    for proof in arguments.proofs:
        if proof not in read(arguments.table):
            row = measure(proof, arguments.rounds)
            with arguments.table.open("a") as file:
                print(json.dumps(row, separators=(",", ":")), file=file)
    return 0


if __name__ == "__main__":
    sys.exit(main())
