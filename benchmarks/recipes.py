"""Project the README's recipes on GPUs, beside a plain loop: `make recipes`, or `make recipes ARGS='NAME ...'`.

It prints the time to the same validation loss and the peak memory, each as a multiple of the loop's, and exits with 1
if a target is missed. benchmarks/README.md explains each row.
"""

import argparse
import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import torch
from safetensors.torch import save_file

from benchmarks import ROOT
from benchmarks.bench.report import commit, hardware
from benchmarks.data.speeches import speeches

GPT2 = "openai-community/gpt2"
QWEN = {  # the sizes of Qwen2.5-0.5B
    "vocab_size": 151_936,
    "hidden_size": 896,
    "intermediate_size": 4864,
    "num_hidden_layers": 24,
    "num_attention_heads": 14,
    "num_key_value_heads": 2,
    "tie_word_embeddings": True,
}


@dataclass(frozen=True)
class Row:
    """A recipe beside its loop. `time` and `memory` are multiples of the loop's, or None if not measured."""

    time: float | None
    memory: float | None
    holds: bool
    remark: str
    measured: dict[str, Any]


def readme_line(model: str) -> list[str]:
    """Return the words after `fedgpt2` in the README's first line for fine-tuning alone, with `model` in it."""
    line = re.findall(r"^fedgpt2 (train (?!.*--data.sites).*)$", (ROOT / "README.md").read_text(), re.MULTILINE)[0]
    words = shlex.split(line)
    words[words.index("--model.init") + 1] = model
    return words


def timed(arguments: Sequence[object], folder: Path) -> tuple[dict[str, Any], str]:
    """Run Python in `folder`; return its seconds and the peak resident memory of all its processes, and its output."""
    machine = {  # a first run that leaves nothing behind, and that no other machine can reach
        "FEDGPT2_WALLET__PATH": str(folder / "wallets"),
        "FEDGPT2_DATA__CACHE": str(folder / "cache"),
        "FEDGPT2_VALIDATOR__HOST": "127.0.0.1",
        "CUDA_VISIBLE_DEVICES": "",
        "PYTHONPATH": os.pathsep.join([str(ROOT / "src"), str(ROOT)]),
    }
    command = [sys.executable, *map(str, arguments)]
    log = folder / "output.log"
    peak = 0
    began = time.monotonic()
    with log.open("w") as output, psutil.Popen(command, cwd=folder, env=os.environ | machine, stdout=output) as process:
        while process.poll() is None:
            with suppress(psutil.NoSuchProcess):
                peak = max(peak, sum(each.memory_info().rss for each in [process, *process.children(recursive=True)]))
            time.sleep(0.1)
    if process.returncode:
        raise SystemExit(f"{log.read_text()}{shlex.join(command)} ended with {process.returncode}")
    return {"seconds": time.monotonic() - began, "gb": peak / 1e9}, log.read_text()


def emulated(what: str, model: str, folder: Path) -> dict[str, Any]:
    """Run the README's line on the emulated GPU."""
    timed(["-m", "benchmarks.fine_tuning.recipes_gpu", what, "result.json", *readme_line(model)], folder)
    return json.loads((folder / "result.json").read_text())


def gpu_speed(folder: Path, *, long_text: bool) -> Row:
    """Project the first minute of gpt2 on an A100. A `long_text`, all included speeches, is evaluated less often."""
    if long_text:
        (folder / "my.txt").write_text(speeches(None), encoding="utf-8")
    found = emulated("speed", GPT2, folder)
    remark = f"projected; {found['share']:.1%} of the loop's tokens a second in the first minute"
    return Row(1 / found["share"], None, found["share"] >= 0.9, remark, found)


def gpu_memory(folder: Path) -> Row:
    """Fine-tune a model of 0.5B parameters, whose weights are zeros, on a card of 12 GB."""
    from transformers import AutoTokenizer, Qwen2Config, Qwen2ForCausalLM

    tokenizer = AutoTokenizer.from_pretrained(GPT2)
    with torch.device("meta"):
        model = Qwen2ForCausalLM(Qwen2Config(eos_token_id=tokenizer.eos_token_id, **QWEN))
    tokenizer.save_pretrained(folder / "qwen")
    model.config.save_pretrained(folder / "qwen")
    zeros = {name: torch.zeros(each.shape, dtype=torch.bfloat16) for name, each in model.named_parameters()}
    save_file(zeros, folder / "qwen" / "model.safetensors")
    found = emulated("memory", "qwen", folder)
    least = 16 * found["parameters"] / 1e9  # weights, gradient and two moments in fp32
    remark = f"emulated; {found['gb']:.1f} GB, against AdamW's {least:.1f} GB without any activations"
    return Row(None, found["gb"] / least, found["gb"] <= 12, remark, found)


def founding(miners: int, _folder: Path, flags: Sequence[str] = ()) -> Row:
    """Project the validator and `miners` miners against one bare A100; `flags` are those of `busy.py`."""
    command = [sys.executable, "-m", "benchmarks.gpus.busy", "--miners", str(miners), "--json", *flags]
    found = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=False).stdout)  # 1 is a missed target
    remark = f"projected; time {1 / found['wall']['speedup']:.2f} by the wall time of these cores"
    return Row(1 / found["cpu"]["speedup"], found["memory"]["fullest_gpu"]["ratio"], found["holds"], remark, found)


FOUNDING = {
    "two-miners": partial(founding, 2),
    "three-gpus": partial(founding, 3, flags=["--sharing"]),
    "four-miners": partial(founding, 4),
    "five-gpus": partial(founding, 5, flags=["--sharing"]),
    "seven-miners": partial(founding, 7),
    "eight-gpus": partial(founding, 8, flags=["--sharing"]),
}
RECIPES: dict[str, Callable[[Path], Row]] = {
    "gpu-speed": partial(gpu_speed, long_text=True),
    "gpu-short": partial(gpu_speed, long_text=False),
    "gpu-memory": gpu_memory,
    **FOUNDING,
}


def run(name: str, text: bytes) -> Row:
    """Run one of the `RECIPES` on a `text`, in a folder of its own."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "my.txt").write_bytes(text)
        return RECIPES[name](Path(folder))


def main() -> int:
    """Run the recipes, and print a line for each."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", help=f"some of {', '.join(RECIPES)}; by default all")
    parser.add_argument(
        "--text", type=Path, help="the file to fine-tune on; by default 1.1 MB of the included speeches"
    )
    parser.add_argument("--json", action="store_true")
    given = parser.parse_args()
    if unknown := set(given.names) - RECIPES.keys():
        parser.error(f"no recipe {', '.join(sorted(unknown))}; there are {', '.join(RECIPES)}")
    show = partial(print, file=sys.stderr if given.json else sys.stdout, flush=True)
    show(f"{'recipe':12}{'time':>7}{'memory':>7}  target")
    document: dict[str, Any] = {"commit": commit(), "hardware": hardware(), "rows": []}
    for name in given.names or RECIPES:
        row = run(name, given.text.read_bytes() if given.text else speeches().encode())
        ratios = "".join(f"{'-':>7}" if each is None else f"{each:7.2f}" for each in (row.time, row.memory))
        show(f"{name:12}{ratios}  {'holds ' if row.holds else 'MISSED'}  {row.remark}")
        document["rows"].append({"name": name, **asdict(row)})
    if given.json:
        print(json.dumps(document))
    return 0 if all(row["holds"] for row in document["rows"]) else 1


if __name__ == "__main__":
    sys.exit(main())
