"""The data on which the plain loop and the groups train and are measured, and the rows of their results."""

import json
import time
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

import fedgpt2
from benchmarks.bench.report import commit, hardware
from fedgpt2.config import DataSource
from fedgpt2.data.manifest import read_manifest
from fedgpt2.data.page_source import Pool
from fedgpt2.data.sources import corpus_for
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.run.settings import stored_model
from fedgpt2.run.tokenizer import stored_tokenizer

Row = dict[str, Any]

FOLDER = Path("runs/yardstick")  # keeps the sequences and the small base
_VALIDATION_TOKENS = 1 << 17


@dataclass(frozen=True)
class Task:
    """A data set as the product tokenises and splits it. The split is the same for every seed."""

    model: Path  # an export with the right size and tokeniser
    training: Tensor  # token ids [n, length + 1]
    validation: Tensor


def small_base() -> Path:
    """Return the folder of the scale model after 2M tokens of the included speeches."""
    folder = FOLDER / "base"
    if not (folder / "export").exists():
        fedgpt2.train(model={"preset": "scale"}, data={"source": "sample"}, tokens=2_000_000, **_quietly_in(folder))
    return folder / "export"


def open_task(text: str, model: dict[str, str]) -> Task:
    """Return the sequences that `fedgpt2.train` has for a `text` with these settings of the `model`."""
    folder = FOLDER / "-".join(Path(name).stem for name in (text, *model.values()))
    file = folder / "sequences.npz"
    if not file.exists():
        run = fedgpt2.train(model=model, data={"source": text}, tokens=1, **_quietly_in(folder))
        tokenizer = stored_tokenizer(folder, stored_model(run.facts["settings"], run.shape))
        corpus = corpus_for(DataSource(text), read_manifest(folder), tokenizer)

        def sequences(pool: Pool) -> np.ndarray:
            return np.concatenate([corpus.page_rows(pool, page) for page in range(corpus.source.pools[pool])])

        validation = sequences(Pool.REPORT)
        stride = max(1, validation.size // _VALIDATION_TOKENS)
        np.savez(file, training=sequences(Pool.ASSIGN), validation=validation[::stride])
        corpus.close()
    with np.load(file) as arrays:
        return Task(folder / "export", **{name: torch.from_numpy(ids.astype(np.int64)) for name, ids in arrays.items()})


def _quietly_in(folder: Path) -> dict[str, Any]:
    return {"run": {"dir": str(folder), "threads": 1}, "observer": Observer()}


def heading(group: str, seed: int, flags: str) -> Row:
    """Return what a row of results begins with."""
    return {
        "date": f"{datetime.now(UTC):%Y-%m-%d}",
        "group": group,
        "seed": seed,
        "flags": flags,
        "commit": commit(),
        "hardware": hardware(),
    }


def print_row(row: Row) -> None:
    """Print a row of results as a line of JSON, with the CPU time of this process."""
    print(json.dumps(row | {"cpu_seconds": round(time.process_time())}))
