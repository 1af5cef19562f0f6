"""The oldest transformers that pyproject.toml allows passes the tests of models. It needs the package index."""

import os
import re
import subprocess
import sys
import tomllib

from tests.support.documents import ROOT


def test_models_train_and_are_exported(tmp_path):
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    (oldest,) = re.findall(r"transformers>=([\d.]+)", " ".join(extras["transformers"]))
    install = ["install", "--no-deps", "--no-compile", "--target", tmp_path, f"transformers=={oldest}"]
    subprocess.run([sys.executable, "-m", "pip", *install], check=True)
    paths = os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")]))
    files = [f"tests/model/families/test_{name}.py" for name in ("any_type", "published")]
    subprocess.run(
        [sys.executable, "-m", "pytest", *files], cwd=ROOT, env=os.environ | {"PYTHONPATH": paths}, check=True
    )
