"""The manual's lines for Colab, in an environment that already has another torch and its torchvision."""

import os
import shutil
import subprocess
import sys

from tests.model.lora.bases import save_base
from tests.support.documents import ROOT, blocks

(BLOCK,) = (block.text for block in blocks(ROOT / "docs" / "troubleshooting.md") if "torchvision" in block.text)
TRAIN = "fedgpt2 train --data.source README.md --model.init base --lora.rank 4 --rounds 3"


def test_the_lines_train_and_leaving_out_the_first_is_explained(tmp_path):
    project = tmp_path / "project"
    shutil.copytree(ROOT / "src", project / "src", ignore=shutil.ignore_patterns("__pycache__", "*.egg-info"))
    for name in ("pyproject.toml", "requirements.txt", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, project)
    save_base(project / "base")
    subprocess.run([sys.executable, "-m", "venv", tmp_path / "env"], check=True)
    environment = os.environ | {
        "PATH": f"{tmp_path / 'env' / 'bin'}{os.pathsep}{os.environ['PATH']}",
        "PYTHONPATH": "",
        "HF_HOME": str(tmp_path / "hub"),
        "FEDGPT2_WALLET__PATH": str(tmp_path / "wallets"),
        "FEDGPT2_VALIDATOR__HOST": "127.0.0.1",
    }

    def shell(lines, code=0):
        done = subprocess.run(["bash", "-ec", lines], cwd=project, env=environment, capture_output=True, text=True)
        assert done.returncode == code, done.stderr
        return done.stderr

    shell("pip install --no-deps --no-compile torch==2.11.0 torchvision==0.26.0 pillow")
    shell(BLOCK.splitlines()[-1])
    (refusal,) = shell(TRAIN, code=1).splitlines()
    assert "pip uninstall" in refusal
    shell(BLOCK)
    shell(TRAIN)
    assert (project / "runs" / "default" / "export" / "adapter_model.safetensors").is_file()
