"""Fine-tune as the README says until the held-out loss has fallen by 0.5, and let transformers use the export.

    .venv/bin/python benchmarks/first_model.py TINY_SHAKESPEARE [--log TEXT] [--keep FOLDER]

The time counts from the start of the command, with an empty cache of text; distilgpt2 is downloaded before. Ctrl-C ends
the command as soon as the fall is reached, or after `--seconds`. Only its output, folders and listening address differ
from the defaults. The script writes results/first-model-DATE.json, with a text that the model writes before and after.

It holds if the fall takes at most ten minutes, and the export continues the prompt in transformers.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import transformers

from fedgpt2.bench.report import commit, hardware
from record import cpu_seconds, write
from tuning_texts import MODEL, shakespeare

FALL, SECONDS = 0.5, 600.0
PROMPT = "ROMEO:\n"


def main() -> int:
    """Train, write and print the record; 0 if the claim holds."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("shakespeare", type=Path)
    parser.add_argument("--seconds", type=float, default=SECONDS)
    parser.add_argument("--log", default="", help="a remark, such as what else ran")
    parser.add_argument("--keep", type=Path, help="new folder in which the run stays")
    given = parser.parse_args()
    shakespeare(given.shakespeare)
    now, source, before = datetime.now(UTC), commit(), continued(MODEL)
    log = f"{given.log} load before {os.getloadavg()[0]:.2f}".strip()
    with tempfile.TemporaryDirectory() as temporary:
        folder = (given.keep or Path(temporary, "home")).resolve()
        found = train(given.shakespeare.resolve(), folder, given.seconds)
        after = continued(str(folder / "runs/default/export"))
    best = min(found["curve"], key=lambda point: point["loss"])
    fall = round(found["curve"][0]["loss"] - best["loss"], 4)
    holds = fall >= FALL and best["seconds"] <= SECONDS and bool(after.removeprefix(PROMPT).strip())
    document = {
        "date": now.isoformat(timespec="seconds"),
        "command": f"python benchmarks/first_model.py {given.shakespeare.name}",
        **{"log": log, "commit": source, "hardware": hardware()},
        **found,
        **{"best": best, "fall": fall, "before": before, "after": after, "holds": holds},
    }
    print(write("first-model", document, now).read_text())
    return 0 if holds else 1


def train(text: Path, folder: Path, seconds: float) -> dict[str, Any]:
    """Run the command in `folder`; return the held-out losses over the time, and how long it took to end."""
    folder.mkdir(parents=True)
    command = [sys.executable, "-m", "fedgpt2", "train", "--data.source", str(text), "--model.init", MODEL]
    own = {"LOG__FORMAT": "json", "DATA__CACHE": "cache", "WALLET__PATH": "wallets", "VALIDATOR__HOST": "127.0.0.1"}
    environment = os.environ | {f"FEDGPT2_{name}": value for name, value in own.items()}
    curve: list[dict[str, float]] = []
    began, cpu, tokens, interrupted = time.monotonic(), cpu_seconds(), 0, list[float]()

    def interrupt() -> None:
        if not interrupted:  # a second Ctrl-C would end it without saving
            interrupted.append(time.monotonic())
            process.send_signal(signal.SIGINT)

    with subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True) as process:
        timer = threading.Timer(seconds, interrupt)
        timer.daemon = True
        timer.start()
        for event in map(json.loads, process.stdout or ()):
            tokens += event["tokens"] if event["event"] == "round_done" else 0
            if event.get("initial_val_loss") is not None:
                curve.append({"seconds": 0, "round": 0, "tokens": 0, "loss": round(event["initial_val_loss"], 4)})
            if event.get("val_loss") is not None:
                point = {"seconds": round(time.monotonic() - began), "round": event["round"], "tokens": tokens}
                curve.append(point | {"loss": round(event["val_loss"], 4)})
                print(curve[-1], file=sys.stderr)
                if curve[0]["loss"] - curve[-1]["loss"] >= FALL:
                    interrupt()
    if process.returncode or not interrupted or len(curve) < 2:
        raise SystemExit(f"the command ended with {process.returncode} after {len(curve)} evaluations")
    ending = round(time.monotonic() - interrupted[0], 1)
    return {"curve": curve, "seconds_to_end": ending, "cpu_seconds": round(cpu_seconds() - cpu)}


def continued(model: str) -> str:
    """The prompt and what transformers writes after it, with the first seed."""
    generate = transformers.pipeline("text-generation", model, device="cpu")
    transformers.set_seed(0)
    return str(generate(PROMPT, max_new_tokens=60, do_sample=True, temperature=0.8, top_k=50)[0]["generated_text"])


if __name__ == "__main__":
    sys.exit(main())
