"""Write 63be489-rows.tar.xz: `python -m tests.released.make_rows CHECKOUT`, with a checkout of 63be489."""

import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.released.archives import HERE, ROWS_ARCHIVE, unpack
from tests.released.make_tables import ROWS, question, train, write_lines

_MODEL = ("--model.preset", "1x1x8x128x300")
_IN_MEMORY = """
import fedgpt2
rows = [{"question": f"What about ticket {n}?", "answer": f"desk {n % 3}"} for n in range(60)]
fedgpt2.train(
    data={"source": rows}, model={"preset": "1x1x8x128x300"}, rounds=2, run={"dir": "passed", "threads": 1},
    optimizer={"batch": 256}, checkpoint={"keep": 1}, validator={"port": 0}, dashboard={"port": 0},
)
"""


def main(checkout):
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        os.environ.update(HOME=f"{folder}/home", PYTHONPATH=f"{checkout}/src")
        sides = ["train"] * 5 + ["test"]
        rows = ({"question": question(n), "answer": f"desk {n % 3}", "split": sides[n % 6]} for n in range(ROWS))
        write_lines("marked.jsonl", rows)
        train(*_MODEL, "--data.source", "marked.jsonl", "--run.dir", "marked", "--rounds", "2", "--data.cache", "cache")
        (prepared,) = Path("cache/text/prepared").iterdir()
        shutil.copy(prepared, "marked.prepared")

        unpack("book", Path()).rename("lined")
        train("--run.dir", "lined", "--rounds", "3")
        shutil.rmtree("lined/before-migration", ignore_errors=True)
        subprocess.run([sys.executable, "-P", "-c", _IN_MEMORY], check=True)

        with tarfile.open(HERE / f"{ROWS_ARCHIVE}.tar.xz", "w:xz", preset=9) as archive:
            for name in ("marked", "lined", "passed"):
                shutil.rmtree(f"{name}/logs")
                archive.add(name)
            for name in ("marked.jsonl", "marked.prepared", "book.xlsx"):
                archive.add(name)
            for name in ("marked", "lined"):
                train("--run.dir", name, "--rounds", "4")
                archive.add(f"{name}/rounds.jsonl", f"{name}.resumed.jsonl")


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
