"""Write 8fc1136-project.tar.xz: `python -m tests.released.make_project CHECKOUT`, with a checkout of 8fc1136."""

import json
import os
import random
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.released.archives import HERE, PROJECT
from tests.released.make_fourth import TRAIN
from tests.released.make_third import command

WORDS = ["mill", "river", "goat", "baker", "lamp", "road"]
RUNS = {
    "whole": ("--model.preset", "1x1x8x128", "--model.vocabulary", 300),
    "adapted": ("--model.init", "project/whole", "--lora.rank", 2),
}


def main(checkout):
    os.environ["PYTHONPATH"] = str(Path(checkout, "src").resolve())
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        os.environ["HOME"] = folder
        data = Path(folder, "project", "data")
        data.mkdir(parents=True)
        (data / "book.txt").write_text(" ".join(random.Random(0).choices(WORDS, k=4000)))  # noqa: S311
        records = [{"question": f"{i}+1?", "reasoning": f"after {i}", "answer": str(i + 1)} for i in range(20)]
        (data / "sums.json").write_text(json.dumps(records))
        for name, flags in RUNS.items():
            rest = ("--data.source", data, "--rounds", 2, "--checkpoint.keep", 1, "--dashboard.port", 0)
            subprocess.run(command(*TRAIN, *flags, *rest, "--run.dir", f"project/{name}"), check=True)
            for private in ("wallets", "miners", "logs"):
                shutil.rmtree(Path("project", name, private))
        subprocess.run(command("export", "--run.dir", "project/adapted", "--out", "project/merged"), check=True)
        with tarfile.open(HERE / f"{PROJECT}.tar.xz", "w:xz", preset=9) as archive:
            archive.add("project")


if __name__ == "__main__":
    main(sys.argv[1])
