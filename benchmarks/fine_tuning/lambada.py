"""Measure LAMBADA through the commands of fedgpt2, with the task `lambada_openai` of lm-evaluation-harness.

    python -m benchmarks.fine_tuning.lambada [--file lambada_test.jsonl]
    python -m benchmarks.fine_tuning.lambada [--file lambada_test.jsonl] --tuned EXPORT --limit 500

The first trains openai-community/gpt2 for one round without changing it (`--model.init`), exports the run, and scores
the export on all 5,153 passages: about 20 CPU-minutes. It must give the figures that are known for this model. The
second scores a fine-tuned export and the published model from which it began, on the same passages.
Both need the extra `eval`, and print JSON. Without `--file`, the harness downloads the passages.
"""

import argparse
import hashlib
import json
import resource
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from benchmarks.bench.report import commit, hardware

__all__ = ["main"]

_PUBLISHED = "openai-community/gpt2"
_KNOWN = {"acc": (0.3256, 0.001), "perplexity": (40.06, 0.1)}  # the harness's own figures for it, and our tolerance
_UNCHANGED = (  # a step of this rate is lost in the rounding of fp32
    "--miners 1 --rounds 1 --optimizer.name sgd --optimizer.lr 1e-30 --ranking.rule off --run.threads 1 "
    "--data.source sample --data.seq_len 16 --data.windows 1 --run.eval_windows 1 --run.score_windows 1"
)


def main() -> int:
    """Measure and print; return 1 if the published model misses its known figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--file", type=Path, help="the passages, as JSON Lines")
    parser.add_argument("--tuned", type=Path, help="an export of a fine-tuned model from the hub")
    parser.add_argument("--limit", type=int, default=0, help="score only this many passages, from the first")
    given, origin = parser.parse_args(), {"commit": commit(), "hardware": hardware()}
    flags = ["--tasks", "lambada_openai" + (f"={given.file}" if given.file else ""), "--limit", str(given.limit)]
    found = _tuned(given.tuned, flags) if given.tuned else _published(flags)
    if given.file:
        found["file_sha256"] = hashlib.sha256(given.file.read_bytes()).hexdigest()
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    print(json.dumps({**origin, **found, "cpu_minutes": round((used.ru_utime + used.ru_stime) / 60, 1)}))
    return 0 if given.limit or found.get("holds", True) else 1


def _published(flags: list[str]) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as folder:
        run, export = f"{folder}/run", f"{folder}/export"
        _fedgpt2("simulate", "--model.init", _PUBLISHED, "--run.dir", run, *_UNCHANGED.split())
        _fedgpt2("export", "--run.dir", run, "--out", export)
        row = _row("export", export, flags)
    holds = all(abs(row[metric] - known) <= tolerance for metric, (known, tolerance) in _KNOWN.items())
    return {
        "model": _PUBLISHED,
        "rows": [row],
        "known": {name: pair[0] for name, pair in _KNOWN.items()},
        "holds": holds,
    }


def _tuned(export: Path, flags: list[str]) -> dict[str, Any]:
    facts = json.loads((export / "run.json").read_text(encoding="utf-8"))
    model, text = facts["settings"]["model"]["init"], facts["settings"]["data"]["source"]
    rows = [_row("published", model, flags), _row("tuned", str(export), flags)]
    losses = [point["loss"] for point in facts["val_loss"]]
    training = {"text": text, "tokens": facts["tokens"], "val_loss": losses, "settings": facts["settings"]["optimizer"]}
    return {"model": model, "training": training, "rows": rows}


def _row(name: str, model: str, flags: list[str]) -> dict[str, Any]:
    scores = json.loads(_fedgpt2("evaluate", "--model", model, "--json", *flags))["scores"]
    row = {"name": name, "passages": scores[0]["examples"], "harness": scores[0]["harness"]}
    for score in scores:
        row |= {score["metric"]: score["value"], f"{score['metric']}_stderr": score["stderr"]}
    return row


def _fedgpt2(*words: str) -> str:
    return subprocess.run(
        [sys.executable, "-m", "fedgpt2", *words], stdout=subprocess.PIPE, text=True, check=True
    ).stdout


if __name__ == "__main__":
    sys.exit(main())
