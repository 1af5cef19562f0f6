"""The tables of the pages for one machine and for several GPUs."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from benchmarks.gpus.ddp import ddp_hours, train_hours

Row = Mapping[str, Any]

_JOBS = {
    "questions": "LoRA on SmolLM2, short questions",
    "lora-distilgpt2": "LoRA on distilgpt2, text",
    "lora-smollm2": "LoRA on SmolLM2, text",
    "full-distilgpt2": "all of distilgpt2, text",
    "full-smollm2": "all of SmolLM2, text",
}
_RIVALS = {"loop": "the loop", "trl": "TRL"}


def alone(jobs: Mapping[str, Row]) -> Row:
    """Return the table of `fine_tuning.alone`, its processors, and our speed-up in each job."""
    lines = []
    speedups = {}
    for name, title in _JOBS.items():
        runs = jobs[name]["runs"]
        speedups[name] = min(runs[rival]["seconds"] for rival in runs.keys() & _RIVALS) / runs["ours"]["seconds"]
        lines.append(
            [title, "`fedgpt2 train`", *_costs(runs["ours"]), f"**{speedups[name]:.2f}**", jobs[name]["commit"]]
        )
        lines += [["", _RIVALS[rival], *_costs(runs[rival]), "", ""] for rival in _RIVALS if rival in runs]
    return {
        "table": _table(lines),
        "speedups": speedups,
        "processor": " and ".join(dict.fromkeys(job["hardware"].split(",")[0] for job in jobs.values())),
    }


def _costs(run: Row) -> list[str]:
    return [f"{run['seconds']:,.0f} s", f"{run['gb']:.1f} GB", f"{run['loss']:.3f}"]


def same_length(record: Row) -> str:
    """Return the table of `groups.same_length`."""
    titles = {"lora": "LoRA on text", "tune": "all weights on text", "chat": "conversations"}
    lines = []
    for kind, (host, *groups) in record["runs"].items():
        for machines, group in zip((2, 4), groups, strict=True):
            ratios = (f"{group[key] / host[key]:.2f}" for key in ("tokens", "seconds"))
            lines.append([titles[kind], str(machines), *ratios, f"{group['loss'] - host['loss']:+.3f}"])
    return _table(lines)


def gpus(record: Row) -> Row:
    """Return the table of the record that `make results` writes, with its commit and machine."""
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
    return {"table": _table(lines), "commit": " and ".join(sorted(commits)), "hardware": record["hardware"]}


def _projected(run: Row) -> list[str]:
    found = run["cpu"]
    speedup = f"**{found['speedup']:.2f}** ({run['wall']['speedup']:.2f})"
    memory = f"{run['memory']['fullest_gpu']['gb']:.1f} GB"
    return [f"{found['hours']:.1f}", speedup, f"{found['token_factor']:.2f}", memory]


def _table(lines: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)
