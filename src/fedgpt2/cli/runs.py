"""Read a run directory: its models, rounds and settings."""

import json
import os
import sys
from collections.abc import Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fedgpt2 import codec
from fedgpt2.config import path_of
from fedgpt2.errors import CheckpointError, RunDirectoryError
from fedgpt2.ledger.ledger import Ledger
from fedgpt2.model.gpt2 import GPT2
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.protocol.tensors import model_digest
from fedgpt2.storage import checkpoints
from fedgpt2.types import ModelShape

__all__ = ["StoredRun", "find_run", "open_model", "open_run"]


@dataclass(frozen=True)
class StoredRun:
    """A run on disk, as its config.json and its ledger describe it."""

    path: Path
    facts: Mapping[str, Any]  # config.json
    shape: ModelShape
    codec: str  # encoding of the weights sent to miners
    checkpoints: Mapping[int, str]  # round -> folder name, newest first
    head: str  # last hash of the ledger's hash chain

    def records(self) -> Iterator[RoundRecord]:
        """Yield the records of the committed rounds. Raises RunDirectoryError for a damaged record."""
        with closing(Ledger(self.path / "ledger.sqlite", reading=True)) as ledger:
            yield from ledger.records()

    def load_model(self, round_: int | None = None) -> tuple[GPT2, int]:
        """Load the weights after a round (None: the newest checkpoint) to the CPU; returns model and round.

        They are the weights that miners received, or their average over the last rounds if the checkpoint has it.
        Raises CheckpointError if the checkpoint is missing or damaged, or if its digest differs from the ledger.
        """
        if not self.checkpoints:
            raise CheckpointError(f"{self.path} has no checkpoint yet")
        number = next(iter(self.checkpoints)) if round_ is None else round_
        if number not in self.checkpoints:
            kept = ", ".join(map(str, sorted(self.checkpoints)))
            raise CheckpointError(f"{self.path} has no checkpoint of round {number}; kept are those of {kept}")
        folder, name = self.path / "checkpoints", self.checkpoints[number]
        model = GPT2(self.shape)
        weights = model.weights
        checkpoint = checkpoints.load(folder, name, weights.schema, None)
        for tensor, values in checkpoint.further.get("broadcast", checkpoint.model).items():
            weights.views[tensor].copy_(values)
        with closing(Ledger(self.path / "ledger.sqlite", reading=True)) as ledger:
            named = ledger.model_after(number)
        # encode and decode the weights as for miners; the digests and losses in the ledger are those of decoded weights
        for sent_as in (self.codec, "bf16"):  # a run may have begun with bf16, and gone on with fp32
            codec.round_trip(codec.get(sent_as, "state"), weights.schema, weights.flat)
            if model_digest(weights.schema, weights.memory(), threads=2) == named:
                break
        else:
            raise CheckpointError(f"{folder / name} is not the model that the ledger names")
        for tensor, values in checkpoint.further.get("average", {}).items():
            weights.views[tensor].copy_(values)
        return model, number


def find_run(name: str) -> str:
    """Return `name` or, if it is a folder of runs, the one that trained last; says on stderr which one that is."""
    folder = Path(os.path.expanduser(name))  # `Path.expanduser` would raise for an unknown home directory
    latest = _latest_run(folder) if name and not (folder / "config.json").exists() else None
    if latest is None:
        return name
    print(f"using {latest}, the run in {folder} that trained last", file=sys.stderr)
    return str(latest)


def _latest_run(folder: Path) -> Path | None:
    """Return the run in `folder` whose last round is the newest; None if no run there has a round."""
    files = [file for file in folder.glob("*/rounds.jsonl") if file.stat().st_size]
    return max(files, key=os.path.getmtime).parent if files else None


def open_run(run_dir: str) -> StoredRun:
    """Open the run at `--run.dir`. Raises RunDirectoryError if there is none or it is damaged."""
    path = path_of("--run.dir", run_dir)
    file = path / "config.json"
    if not file.is_file() or not (path / "ledger.sqlite").is_file():
        other = _latest_run(path.parent)
        hint = f", such as {other}" if other else ""
        raise RunDirectoryError(f"{path} holds no run; name one with --run.dir{hint}")
    try:
        facts = json.loads(file.read_text(encoding="utf-8"))
        shape, state_codec = ModelShape(**facts["model"]), str(facts["identity"]["codec.state"])
    except (ValueError, KeyError, TypeError) as error:
        raise RunDirectoryError(f"{file} is damaged: {error}") from error
    with closing(Ledger(path / "ledger.sqlite", reading=True)) as ledger:
        named = {number: name for number, name in ledger.checkpoints() if (path / "checkpoints" / name).is_dir()}
        return StoredRun(path, facts, shape, state_codec, named, ledger.head)


def open_model(run: StoredRun, round_: int | None = None) -> tuple[StoredRun, GPT2, int]:
    """Load a model as `run.load_model` does, even while a validator removes old checkpoints.

    If the checkpoint cannot be read and the run's list of checkpoints has changed, it retries with the new list.
    Returns the run, the model and the round.
    """
    while True:
        try:
            return run, *run.load_model(round_)
        except RunDirectoryError:
            later = open_run(str(run.path))
            if later.checkpoints == run.checkpoints:
                raise
            run = later
