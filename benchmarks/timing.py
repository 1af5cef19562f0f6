"""Measure the time and the memory of a whole program."""

import os
import shlex
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from benchmarks import ROOT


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
