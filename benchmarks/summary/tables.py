"""The tables and single figures of the results page, from the record that `make results` writes."""

from collections.abc import Iterable, Mapping, Sequence
from statistics import median
from typing import Any

from benchmarks.attacks.robustness_streaming import compared
from benchmarks.attacks.shortcuts import HONEST
from benchmarks.gpus.ddp import ddp_hours, train_hours

__all__ = ["figures"]

Row = Mapping[str, Any]

_MODELS = {"distilgpt2": "distilgpt2 (82M)", "smollm2": "SmolLM2 (135M)"}
_WORLD_RUNS = {"lora": "LoRA until Ctrl-C", "pretrain": "pretraining to a fixed length"}
_PROOFS = {
    "gradients": "rounds of one gradient",
    "streaming": "streaming rounds",
    "unlogged": "rounds of one gradient, without a work log",
    "cheap": "streaming rounds, with the cheap check only",
}


def figures(record: Row) -> Row:
    """Return the values that the templates use: a mapping for each question, and the commit, date and hardware."""
    origin = {name: record[name] for name in ("commit", "date", "hardware")}
    return origin | {
        "alone": _alone(record),
        "friends": _friends(record["groups"]["rows"]),
        "groups_commit": record["groups"]["commit"],
        "gpus": _gpus(record),
        "cheats_commit": " and ".join(sorted({record[scene]["commit"] for scene in ("gradients", "streaming")})),
        "cheats": _cheats([*record["gradients"]["cheats"], *record["streaming"]["cheats"]]),
        "backdoor": _backdoor(record["attack"]),
    }


def _alone(record: Row) -> Row:
    lines = []
    for name, model in _MODELS.items():
        pairs = record[name]["pairs"]
        cells = {}
        for key in ("seconds", "gb"):
            ratios = [pair["train"][key] / pair["loop"][key] for pair in pairs]
            cells[key] = f"**{median(ratios):.2f}** ({min(ratios):.2f} to {max(ratios):.2f})"
        lines.append([model, "a loop in transformers", *_side(pairs, "loop"), "1", "1"])
        lines.append(["", "`fedgpt2 train`", *_side(pairs, "train"), cells["seconds"], cells["gb"]])
    origin = {key: " and ".join(sorted({record[name][key] for name in _MODELS})) for key in ("commit", "hardware")}
    return {"table": _table(lines), **origin}


def _side(pairs: Sequence[Row], side: str) -> list[str]:
    seconds, gb, loss = (median(pair[side][key] for pair in pairs) for key in ("seconds", "gb", "loss"))
    return [f"{loss:.3f}", f"{seconds:.0f} s", f"{gb:.1f} GB"]


def _friends(world: Sequence[Row]) -> Row:
    def cells(run: Row, alone: Row) -> list[str]:
        speed = (run["tokens"] / run["seconds"]) / (alone["tokens"] / alone["seconds"])
        return [f"{run['seconds']:.0f} s", f"{run['tokens']:,}", f"{speed:.2f}", f"{run['loss']:.3f}"]

    lines = []
    hosts = {run["line"]: run for run in world if not run["friends"]}
    for run in world:
        names = ["", f"the host and {run['friends']} friends"]
        if not run["friends"]:
            names = [_WORLD_RUNS[run["line"]], "the host alone"]
        lines.append([*names, *cells(run, hosts[run["line"]])])
    return {"table": _table(lines)}


def _gpus(record: Row) -> Row:
    first = record["two-miners"]
    bare = first["bare_hours"]
    lines = [["1", "a plain loop", f"{bare:.1f}", "1", "1", f"{first['memory']['fullest_gpu']['bare_gb']:.1f} GB"]]
    commits = set()
    for gpus, miners in (("three", "two"), ("five", "four"), ("eight", "seven")):
        shared = record[f"{gpus}-gpus"]
        unshared = record[f"{miners}-miners"]
        ddp = ddp_hours(shared["stages"], shared["gpus"])
        train = train_hours(unshared)
        lines.append([str(shared["gpus"]), "PyTorch's DDP", f"{ddp:.1f}", f"{bare / ddp:.2f}", "1", ""])
        lines.append(["", "`fedgpt2 train`", f"{train:.1f}", f"{bare / train:.2f}", "1", ""])
        lines.append(["", "a validator, and a miner on each GPU", *_projected(shared)])
        lines.append(["", f"a validator, and miners on the other {miners}", *_projected(unshared)])
        commits |= {shared["commit"], unshared["commit"]}
    return {"table": _table(lines), "commit": " and ".join(sorted(commits))}


def _projected(run: Row) -> list[str]:
    found = run["cpu"]
    speedup = f"**{found['speedup']:.2f}** ({run['wall']['speedup']:.2f})"
    memory = f"{run['memory']['fullest_gpu']['gb']:.1f} GB"
    return [f"{found['hours']:.1f}", speedup, f"{found['token_factor']:.2f}", memory]


def _cheats(miners: Sequence[Row]) -> Row:
    cheats = [each for each in miners if each["shortcut"] != HONEST]
    lines = []
    for proof, words in _PROOFS.items():
        earned = [each["earned"] for each in cheats if each["proof"] == proof]
        lines.append([words, f"**{_span(earned)}**"])
    return {"table": _table(lines)}


def _backdoor(attack: Row) -> Row:
    default, mean = (compared(attack[rule], attack["absent"]) for rule in ("default", "mean"))
    outcomes = (
        ("hostile", "hostile updates that are used", ".0%"),
        ("phrase", "gain of the phrase, in nats", "+.1f"),
        ("kept", "progress that the run keeps", ".0%"),
    )
    lines = [[words, f"**{default[key]:{form}}**", f"{mean[key]:{form}}"] for key, words, form in outcomes]
    return {"table": _table(lines)}


def _span(values: Sequence[float]) -> str:
    """Return "0.95 to 1.02", or one number if the ends are the same."""
    return " to ".join(dict.fromkeys([f"{min(values):.2f}", f"{max(values):.2f}"]))


def _table(lines: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)
