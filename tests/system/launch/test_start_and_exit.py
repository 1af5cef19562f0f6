"""How a process is prepared: its threads do not spin for long, and it hides a needless warning."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from fedgpt2.system.launch.start_and_exit import SPIN_COUNT, limit_spinning

SRC = Path(__file__).parents[3] / "src"


@pytest.mark.parametrize(
    ("there", "then"),
    [
        ({}, "3000"),
        ({SPIN_COUNT: "7"}, "7"),
        ({"OMP_WAIT_POLICY": "ACTIVE"}, None),
    ],
)
def test_what_the_environment_says_stands(there, then, monkeypatch) -> None:
    for name in (SPIN_COUNT, "OMP_WAIT_POLICY"):
        monkeypatch.delenv(name, raising=False)
    for name, value in there.items():
        monkeypatch.setenv(name, value)
    limit_spinning()
    assert os.environ.get(SPIN_COUNT) == then


@pytest.mark.slow
def test_every_program_does_it_before_torch_is_loaded(tmp_path) -> None:
    """OpenMP reads its environment once, when it is loaded."""
    told = """
import builtins, os, sys
imported = builtins.__import__
def watched(name, *args, **kwargs):
    if name == "torch":
        print(os.environ.get("GOMP_SPINCOUNT"), flush=True)
        os._exit(0)
    return imported(name, *args, **kwargs)
builtins.__import__ = watched
from fedgpt2.cli.main import main
main(["simulate", "--rounds", "1"])
"""
    answer = subprocess.run(
        [sys.executable, "-c", told],
        env={"PYTHONPATH": str(SRC)},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=True,
    )
    assert answer.stdout == "3000\n"


def test_no_warning_is_shown_of_a_kernel_that_we_do_not_use() -> None:
    script = (
        "import logging\n"
        "from fedgpt2.system.launch.start_and_exit import prepare_streams\n"
        "prepare_streams()\n"
        "logger = logging.getLogger('bitsandbytes.backends.cpu.ops')\n"
        "logger.warning('Failed to load CPU gemm_4bit_forward from kernels-community: %s', 'offline')\n"
        "logger.warning('another warning')\n"
    )
    environment = os.environ | {"PYTHONPATH": str(SRC)}
    done = subprocess.run([sys.executable, "-c", script], env=environment, capture_output=True, text=True, check=True)
    assert done.stderr == "another warning\n"
