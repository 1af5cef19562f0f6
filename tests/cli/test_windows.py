"""On Windows, every way in ends with one line that names WSL2."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

SRC = Path(__file__).parents[2] / "src"
WINDOWS = """
import platform, runpy, sys
platform.system = lambda: "Windows"
sys.modules.update(dict.fromkeys(["fcntl", "resource", "termios", "pwd", "grp"]))  # importing these fails there
"""


def on_windows(code, *argv):
    command = [sys.executable, "-c", WINDOWS + code, *argv]
    return subprocess.run(
        command, capture_output=True, text=True, check=False, env=os.environ | {"PYTHONPATH": str(SRC)}
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "argv"),
    [
        ("runpy.run_module('fedgpt2', run_name='__main__')", ["train"]),
        (f"runpy.run_path({str(SRC / 'miner.py')!r}, run_name='__main__')", []),
        (f"runpy.run_path({str(SRC / 'validator.py')!r}, run_name='__main__')", ["--help"]),
    ],
    ids=["command", "miner", "validator"],
)
def test_a_command_says_one_line(code, argv):
    done = on_windows(code, *argv)
    assert (done.returncode, len(done.stderr.splitlines())) == (1, 1), done.stderr
    assert "WSL2" in done.stderr


@pytest.mark.slow
def test_python_gets_an_error_of_this_package():
    done = on_windows("import fedgpt2\ntry: fedgpt2.train\nexcept fedgpt2.FedGPT2Error as error: print(error)")
    assert "WSL2" in done.stdout, done.stderr
