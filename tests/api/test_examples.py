"""The examples of docs/python.md run, and the front door is as light and as complete as it says."""

import ast
import os
import subprocess
import sys
from pathlib import Path

import pytest

import fedgpt2

ROOT = Path(__file__).parents[2]


def python(*words, folder):
    environment = os.environ | {"HOME": str(folder), "PYTHONPATH": str(ROOT / "src"), "FEDGPT2_DASHBOARD__PORT": "0"}
    environment["FEDGPT2_VALIDATOR__HOST"] = "127.0.0.1"  # `train` would listen for other machines
    return subprocess.run([sys.executable, *words], cwd=folder, env=environment, capture_output=True, text=True)


@pytest.mark.slow(ci=False)
@pytest.mark.federation
def test_the_examples_of_the_manual_run(tmp_path):
    ran = python("-m", "doctest", "-v", "-o", "ELLIPSIS", str(ROOT / "docs" / "python.md"), folder=tmp_path)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert (tmp_path / "my-gpt2" / "model.safetensors").exists()
    assert (tmp_path / "runs/default/export/model.safetensors").exists()


def test_the_import_loads_no_large_library(tmp_path):
    ran = python("-c", "import sys, fedgpt2; fedgpt2.config.ValidatorConfig(); print(*sys.modules)", folder=tmp_path)
    assert "fedgpt2.config" in ran.stdout.split()
    assert not {"torch", "numpy", "bittensor", "aiohttp"} & set(ran.stdout.split())


def test_type_checkers_see_the_names_that_programs_get():
    tree = ast.parse(Path(fedgpt2.__file__).read_text())
    imports = [node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)]
    declared = {alias.name: node.module for node in imports for alias in node.names}
    for name in set(fedgpt2.__all__) - {"__version__"}:
        assert getattr(fedgpt2, name).__module__ == declared[name]
    assert set(fedgpt2.__all__) <= set(dir(fedgpt2))
    assert not hasattr(fedgpt2, "no_such_name")
