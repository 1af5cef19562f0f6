"""The projections for several GPUs. Each returns what JSON can store.

    python -m benchmarks.summary.measurements NAME FOLDER

takes one, and writes it to FOLDER/NAME.json. The folder also gets the logs.
"""

import json
import sys
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks import recipes
from benchmarks.bench.report import commit, hardware
from benchmarks.data.speeches import speeches
from fedgpt2.system.storage.files import write_durably

Row = dict[str, Any]


def recipe(name: str) -> Row:
    """Return the measured part of a row of `make recipes`, with its commit and machine."""
    row = recipes.run(name, speeches().encode())
    return {"commit": commit(), "hardware": hardware(), **row.measured}


TIMED = {name: partial(recipe, name) for name in recipes.FOUNDING}
"""They read the real clock, and so need the machine to themselves."""


def main() -> None:
    """Take one measurement."""
    name, folder = sys.argv[1:]
    result = TIMED[name]()
    write_durably(Path(folder, f"{name}.json"), json.dumps(result).encode())


if __name__ == "__main__":
    main()
