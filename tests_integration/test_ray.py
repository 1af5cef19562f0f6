"""Simulated miners that compute on a Ray cluster.

Ray asks the metadata addresses of cloud providers when it starts. So it runs only in a network namespace that has
nothing but loopback.
"""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

FLAGS = ("--model.preset", "tiny", "--miners", "256", "--byzantine", "20", "--attack", "sign_flip", "--rounds", "2")
DATA = ("--data.max_pages", "1", "--data.windows", "1", "--run.threads", "1")
LOOPBACK_ONLY = ("unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh")


def models(folder: Path, *flags: str) -> list[str]:
    """Run a simulation; return the digests of the weights after each round."""
    command = [sys.executable, "-m", "fedgpt2", "simulate", *FLAGS, *DATA, "--run.dir", str(folder), *flags]
    subprocess.run([*LOOPBACK_ONLY, *command], check=True, stdout=subprocess.DEVNULL)
    return [json.loads(line)["model"] for line in (folder / "rounds.jsonl").read_text().splitlines()]


def test_a_cluster_computes_the_same_weights(tmp_path: Path) -> None:
    if not shutil.which("unshare") or subprocess.run([*LOOPBACK_ONLY, "true"], check=False).returncode:
        pytest.skip("needs a network namespace of its own, and the program `ip`")
    one = models(tmp_path / "one")
    assert models(tmp_path / "cluster", "--engine", "ray") == one
    assert len(set(one)) == 2
