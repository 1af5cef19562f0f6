"""The examples of docs/python.md run from a wheel, outside the checkout."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from fedgpt2 import __version__

ROOT = Path(__file__).parents[1]


def installed(tmp_path: Path) -> Path:
    """Build a wheel, and install it without its dependencies; returns the folder for PYTHONPATH."""
    project, site = tmp_path / "project", tmp_path / "site"
    shutil.copytree(ROOT / "src", project / "src", ignore=shutil.ignore_patterns("*.egg-info", "__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, project)
    pip = [sys.executable, "-m", "pip", "--quiet"]
    subprocess.run([*pip, "wheel", "--no-deps", "--wheel-dir", tmp_path, project], check=True)
    (wheel,) = tmp_path.glob(f"fedgpt2-{__version__}-*.whl")
    subprocess.run([*pip, "install", "--no-deps", "--target", site, wheel], check=True)
    shutil.rmtree(project)
    return site


def test_the_examples_run_from_a_wheel(tmp_path):
    site, home = installed(tmp_path), tmp_path / "home"
    home.mkdir()
    how = {"cwd": home, "env": os.environ | {"HOME": str(home), "PYTHONPATH": str(site)}, "text": True}
    where = subprocess.check_output([sys.executable, "-c", "import fedgpt2; print(fedgpt2.__file__)"], **how)
    assert Path(where.strip()).is_relative_to(site)
    assert (site / "fedgpt2" / "py.typed").exists()
    page = shutil.copy(ROOT / "docs" / "python.md", home)
    ran = subprocess.run([sys.executable, "-m", "doctest", "-o", "ELLIPSIS", page], capture_output=True, **how)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    from transformers import GPT2LMHeadModel

    assert GPT2LMHeadModel.from_pretrained(home / "my-gpt2").config.n_layer == 2
