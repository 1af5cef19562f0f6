"""The measurements of the results page. Each returns what JSON can store.

    python -m benchmarks.summary.measurements NAME FOLDER

takes one, and writes it to FOLDER/NAME.json. The folder also gets the logs.
"""

import gc
import json
import sys
import tempfile
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

import torch
from tests.world.groups import Friend, Group, run_group
from tests.world.library import Library, Line

from benchmarks import recipes
from benchmarks.attacks import robustness_streaming, strategies, subnet
from benchmarks.data.speeches import speeches
from fedgpt2.system.storage.files import write_durably
from fedgpt2.tools.bench.report import commit, hardware

__all__ = ["TIMED", "VIRTUAL"]

Row = dict[str, Any]

_GROUPS = {  # a line, the seconds after which Ctrl-C stops it, and the numbers of friends
    "lora": (Line("lora", characters=300_000), 300, (0, 3, 7)),
    "pretrain": (Line("pretrain", tokens=500_000, characters=1_200_000), 0, (0, 3)),
}
_EPOCHS = 3  # of the chain
_ATTACK = "backdoor from round 1"
_ATTACKED_TOKENS = 900_000


def recipe(name: str, _folder: Path) -> Row:
    """Return the measured part of a row of `make recipes`, with its commit and machine."""
    row = recipes.run(name, speeches().encode())
    return {"commit": commit(), "hardware": hardware(), **row.measured}


def groups(_folder: Path) -> Row:
    """Play hosts with equal friends on home links in the test world."""
    rows = []
    with tempfile.TemporaryDirectory() as temporary:
        library = Library(Path(temporary, "library"))
        for name, (line, stop, sizes) in _GROUPS.items():
            for size in sizes:
                group = Group(line, (Friend(),) * size, stop=stop)
                outcome = run_group(group, library, tempfile.mkdtemp(dir=temporary))
                rows.append({"line": name, "friends": size, **asdict(outcome)})
    return {"commit": commit(), "rows": rows}


def cheats(scene: str, _folder: Path) -> Row:
    """Play the best cheats that the recorded search has found, on a fake chain."""
    return subnet.measure(scene, _EPOCHS, strategies.TABLE, None)


def attack(_folder: Path) -> Row:
    """Simulate a backdoor against the default rule and against the mean, and the honest miners alone."""
    rows = {rule: robustness_streaming.run(_ATTACK, _ATTACKED_TOKENS, rule) for rule in ("default", "mean")}
    tokens = robustness_streaming.honest_tokens(rows["default"])
    return rows | {"absent": robustness_streaming.run(robustness_streaming.ABSENT, tokens)}


Measurements = dict[str, Callable[[Path], Row]]

TIMED: Measurements = {name: partial(recipe, name) for name in (*recipes.FOUNDING, "distilgpt2", "smollm2")}
"""Those that read the real clock, and so need the machine to themselves."""

VIRTUAL: Measurements = {
    "attack": attack,
    "gradients": partial(cheats, "gradients"),
    "streaming": partial(cheats, "streaming"),
    "groups": groups,
}
"""Those under a virtual clock, the longest first. Each takes one core, and other load does not change its result."""


def main() -> None:
    """Take one measurement."""
    name, folder = sys.argv[1:]
    if name in VIRTUAL:
        torch.set_num_threads(1)
        gc.freeze()  # or a third of the time would go into collecting garbage
        gc.set_threshold(20_000)
    result = (TIMED | VIRTUAL)[name](Path(folder))
    write_durably(Path(folder, f"{name}.json"), json.dumps(result).encode())


if __name__ == "__main__":
    main()
