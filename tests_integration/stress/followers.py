"""Followers: they agree with an honest leader, and expose one that cheats.

    .venv/bin/python -m tests_integration.stress.followers agreement [--rounds 60] [--model 2x2x64x64]
    .venv/bin/python -m tests_integration.stress.followers cheats
    .venv/bin/python -m tests_integration.stress.followers honest [--rounds 200]
    .venv/bin/python -m tests_integration.stress.followers memory [--rounds 3] [--model small]

agreement  A leader and two followers, with twelve simulated miners that sign their answers: three run the attack
           `alie`, and two use half and a quarter of their text. It holds if all end with the same model, their shares
           of the pay differ by at most 0.05 in total variation, and Yuma would clip less than 5 % from each.
cheats     A leader and its miners as processes; the leader keeps pace with its two followers. It holds if each cheat is
           reported within two rounds, and nothing else.
honest     The same, with a leader that has another precision or more threads. It holds if nothing is reported.
memory     A follower as a process of its own; prints its peak memory after each round.

Exits 1 unless it holds. The code of the runs is in tests/validator/followers and tests/federation.
"""

import argparse
import asyncio
import json
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack, closing, suppress
from itertools import combinations
from pathlib import Path
from typing import Any

Figures = dict[str, Any]
Row = Mapping[str, float]  # a validator's weights by miner, with sum 1

KAPPA = 0.5  # share of the stake that must give a miner a weight, for that weight to count
HOSTILE, LAZY = (2, 6, 10), {4: 2, 8: 4}  # miners; for a lazy one, by what it divides its text
CHEATS = {  # first round, and the charge
    "longer_step": (3, "wrong_step"),
    "false_refusal": (5, "left_out"),
    "hidden_order": (7, "left_out"),
    "false_delay": (9, "left_out"),
    "two_records": (12, "two_records"),
}
HONEST = {  # how the leader rounds otherwise, and its flags; the follower has fp32 and one thread
    "bf16": "--codec.profile lan",
    "other_sums": "--run.threads 2 --optimizer.name muon_whitened",  # on so small a model, threads alone change no bit
}


def main() -> int:
    """Run one part; print its figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parts = {"agreement": agreement, "cheats": cheats, "honest": honest, "memory": memory}
    parser.add_argument("part", choices=parts)
    parser.add_argument("--rounds", type=int)
    parser.add_argument("--model")
    given = vars(parser.parse_args())
    from benchmarks.bench.report import commit, hardware  # not above: each forked process imports this file again
    from fedgpt2.model.device.selection import prepare

    prepare("cpu", 1)
    part, origin = parts[given.pop("part")], {"commit": commit(), "hardware": hardware()}
    with tempfile.TemporaryDirectory() as folder:
        found = asyncio.run(part(Path(folder), **{name: value for name, value in given.items() if value}))
    print(json.dumps({"bench": "followers", **origin, **found}, indent=2))
    return 0 if found["holds"] else 1


def variation(one: Row, other: Row) -> float:
    """Return the total variation distance of two validators' weights."""
    return sum(abs(one.get(miner, 0.0) - other.get(miner, 0.0)) for miner in {*one, *other}) / 2


def clipped(rows: Sequence[Row], stakes: Sequence[float]) -> list[float]:
    """Return the share of each validator's weights that Yuma consensus cuts off: one minus its validator trust.

    A miner's weights are cut to their median by stake: the least one with more than 1 - KAPPA of the stake at or
    below it (opentensor/subtensor, `epoch` in run_epoch.rs and `weighted_median` in math.rs).
    """

    def consensus(miner: str) -> float:
        votes = [(row.get(miner, 0.0), stake) for row, stake in zip(rows, stakes, strict=True)]
        minority = (1 - KAPPA) * sum(stakes)
        return min(weight for weight, _ in votes if sum(s for other, s in votes if other <= weight) > minority)

    return [sum(max(0.0, weight - consensus(miner)) for miner, weight in row.items()) for row in rows]


async def agreement(folder: Path, rounds: int = 60, model: str = "2x2x64x64") -> Figures:
    """Train, and compare the shares of the pay that the three validators compute, as weights for the chain."""
    from tests.validator.followers import stage

    from fedgpt2.tools.simulate.attacks.registry import ATTACKS

    miners = [each.hotkey for each in stage.MINERS]
    lazy = {i: lambda task, by=by: task.gradient(task.weights, task.windows[::by]) for i, by in LAZY.items()}
    values = {"model.preset": model, "data.windows": 8, "data.max_slots": 12, "data.max_pages": 2, "rounds": rounds}
    config, attack = stage.settings(folder / "0", **values, **{"run.eval_every": rounds}), ATTACKS["alie"].build()
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        lead = await enter(stage.leader(config, miners=12, hostile=HOSTILE, attack=attack, behaviours=lazy))
        own = [(stage.settings(folder / str(i)), stage.VALIDATORS[i]) for i in (1, 2)]
        others = [await enter(stage.follower(each, lead.address, signer=key)) for each, key in own]
        last = await lead.rounds(rounds, *others)
        reports = [report.detail for each in others for report in (await each.end()).reports]
    pays = [
        [{miner.hotkey: miner.pay or 0.0 for miner in record.miners} for record in records]
        for records in zip(*(each.seen.records for each in (lead, *others)), strict=True)
    ]
    rows = pays[-1]
    by_round = [round(max(variation(*pair) for pair in combinations(each, 2)), 4) for each in pays]
    same = len({tuple(stage.models_of(folder / name)) for name in "012"}) == 1
    apart, cut = max(variation(*pair) for pair in combinations(rows, 2)), clipped(rows, [1.0] * 3)
    # if one validator has most of the stake, the median is its weight
    worst = max(max(clipped(rows, [4.0 if i == most else 1.0 for i in range(3)])) for most in range(3))
    return {
        "model": model,
        "rounds": rounds,
        "val_loss": last.val_loss,
        "same_digests": same,
        "variation": apart,
        "clipped": max(cut),
        "clipped_by_majority": worst,
        "hostile_pay": max(sum(row.get(miners[i], 0.0) for i in HOSTILE) for row in rows),
        "weights": [[round(row.get(hotkey, 0.0), 4) for hotkey in miners] for row in rows],
        "variation_by_round": by_round,
        "worst_late_variation": max(by_round[rounds // 3 :]),
        "reports": reports,
        "holds": same and apart <= 0.05 and max(cut) < 0.05 and not reports,
    }


def _federation(folder: Path) -> Any:
    from tests.federation.federation import Federation, write_corpus
    from tests.federation.program import start_server

    start_server()
    folder.mkdir(exist_ok=True)
    return closing(Federation(folder, write_corpus(folder / "corpus.txt")))


async def cheats(folder: Path) -> Figures:
    """Let one leader cheat in five ways, one after the other, and check all evidence without the run."""
    from tests.federation.followed import followed_run, reported

    from fedgpt2.api.evidence import check_evidence

    with _federation(folder) as federation:
        miners, flags = [federation.miner(f"M{i}") for i in range(3)], "--codec.profile lan --followers.wait_seconds 5"
        planned = {name: first for name, (first, _) in CHEATS.items()}
        found = await followed_run(federation, miners, planned, *flags.split(), followers=2, rounds=14)
    reports = [each for follower in found for each in reported(*follower)]
    verdicts = [check_evidence(each) for each in federation.folder.glob("follower*/evidence/*")]
    rows, explained = [], set()
    for name, (first, charge) in CHEATS.items():
        last = 14 if name == "two_records" else first + (name == "false_delay")
        own = [each for each in reports if first <= each[0] <= last and each[1] == charge]
        explained.update(own)
        results = {each.result for each in verdicts if first <= each.round <= last and each.charge == charge}
        delay = min((printed - first for *_, printed in own), default=None)
        rows.append({"name": name, "rounds_later": delay, "evidence": " ".join(sorted(results))})
    others = [each for each in reports if each not in explained]
    in_time = all(row["rounds_later"] in (0, 1, 2) and row["evidence"] in ("proven", "suspected") for row in rows)
    return {"rows": rows, "other_reports": others, "holds": in_time and not others}


async def honest(folder: Path, rounds: int = 200) -> Figures:
    """Follow leaders that round otherwise; `closest` is the largest deviation, as a share of what is allowed."""
    from tests.federation.followed import followed_run

    rows = []
    for name, flags in HONEST.items():
        with _federation(folder / name) as federation:
            miners, quiet = [federation.miner(f"M{i}") for i in range(3)], ["--run.eval_every", rounds]
            run = followed_run(federation, miners, {name: 0}, *flags.split(), *quiet, rounds=rounds)
            ((followed, seen),) = await run
            same = [row["model"] for row in federation.rows()] == [record.model for record in seen.records]
        reports, steps = [report.detail for report in followed.reports], sum(each.applied for each in seen.records)
        rows.append({"name": name, "flags": flags, "steps": steps, "closest": followed.closest})
        rows[-1] |= {"same_digests": same, "reports": reports}
    accusations, closest = sum(len(row["reports"]) for row in rows), max(row["closest"] for row in rows)
    holds = not accusations and all(row["same_digests"] for row in rows)
    return {"rounds": rounds, "rows": rows, "accusations": accusations, "closest": closest, "holds": holds}


async def memory(folder: Path, rounds: int = 3, model: str = "small") -> Figures:
    """Follow a run with int4 and plain SGD; the peak of the memory that is no mapped file must not grow."""
    import psutil
    from tests.federation.federation import free_port
    from tests.federation.followed import hotkey_of

    with _federation(folder) as federation:
        miners, port = [federation.miner("M")], free_port()
        own = ["validator", "--wallet.name", "validator", "--wallet.hotkey", "follower", *federation.common()]
        own += ["--run.dir", folder / "copy", "--follow", f"{hotkey_of(federation, 'default')}@127.0.0.1:{port}"]
        flags = ["--followers.port", port, "--followers.host", "127.0.0.1", "--followers.wait_seconds", 600]
        flags += ["--followers.hotkeys", hotkey_of(federation, "follower"), "--codec.profile", "lan"]
        flags += ["--model.preset", model, "--optimizer.name", "sgd", "--optimizer.momentum", 0, "--data.windows", 1]
        flags += ["--checkpoint.every", rounds, "--run.eval_windows", 1, "--aggregation.gate", "false"]
        programs = {
            "copy": federation.start("follower", own),
            "run": federation.validator(miners, *flags, rounds=rounds),
        }
        peaks = {name: [0.0] * (rounds + 1) for name in programs}
        while running := {name: each for name, each in programs.items() if each.exit_code(0) is None}:
            for name, each in running.items():
                with suppress(psutil.NoSuchProcess):
                    used, done = psutil.Process(each.pid).memory_info(), len(federation.rows(name))
                    peaks[name][done] = max(peaks[name][done], round((used.rss - used.shared) / 1e9, 2))
            await asyncio.sleep(0.1)
        for each in programs.values():
            each.ended()
        same = [[row["model"] for row in federation.rows(name)] for name in programs]
    follower, leader = peaks["copy"][:rounds], peaks["run"][:rounds]
    holds = same[0] == same[1] and follower[-1] <= 1.1 * follower[-2] and not (folder / "copy" / "evidence").exists()
    return {
        "model": model,
        "follower_gb": follower,
        "leader_gb": leader,
        "most": {"follower": max(follower), "leader": max(leader)},
        "holds": holds,
    }


if __name__ == "__main__":
    sys.exit(main())
