"""The tables of the pages for one machine, and for groups with its epochs."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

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


def _table(lines: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)
