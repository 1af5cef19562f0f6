"""Read a stored run from Python: its rounds, its settings, and the best, averaged or last weights of a checkpoint."""

import json
import os
import weakref
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from fedgpt2.api.settings import warn
from fedgpt2.config import path_of
from fedgpt2.errors import CheckpointError, RunDirectoryError
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import Network, build_network
from fedgpt2.model.pretrained.bases.origin import restore_base
from fedgpt2.protocol.digests import model_digest
from fedgpt2.protocol.messages import REQUIRED_CODEC, ROUNDED_CODEC
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.run import checkpoints
from fedgpt2.run.checkpoint_state import read_state
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.ledger.stored_end import read_end
from fedgpt2.run.migration.converted_copy import readable
from fedgpt2.run.recipe import read_recipe
from fedgpt2.training import codec
from fedgpt2.types import ModelShape
from fedgpt2.validator.migrated_accounts import RANKING_CONVERSION
from fedgpt2.validator.ranking.rank import Rank
from fedgpt2.validator.ranking.stored_ranking import last_ranking

OWN_WALLET = "wallets/host"  # in a run of `train` whose user has no hotkey


@dataclass(frozen=True)
class StoredRun:
    """A run on disk, which may still go on. It can be passed wherever its path can."""

    path: Path
    """The run directory."""
    facts: Mapping[str, Any] = field(repr=False)
    """The content of its config.json."""
    shape: ModelShape
    """The size of its model."""
    checkpoints: Mapping[int, str]
    """Round -> folder name of each checkpoint, newest first."""
    head: str = field(repr=False)  # last hash of the ledger's hash chain
    codec: str = field(repr=False)  # encoding of the weights sent to miners
    folder: Path = field(repr=False)  # where its files are read: `path`, or a converted copy of an older format
    finished: bool = False
    """Whether it has reached its length or stopped early, so that the same call trains no further."""

    def __fspath__(self) -> str:
        return str(self.path)

    def records(self) -> Iterator[RoundRecord]:
        """Yield the record of each round, with the fields of rounds.jsonl."""
        with closing(Ledger(self.folder / "ledger.sqlite", reading=True)) as ledger:
            yield from ledger.records()

    def val_loss(self) -> dict[int, float]:
        """Return round -> validation loss after it, in nats per token, for the rounds that measured it."""
        return {record.round: record.val_loss for record in self.records() if record.val_loss is not None}

    def ranking(self) -> list[Rank]:
        """Return the miners, best first, with the fields of `fedgpt2 ranking --json`."""
        with closing(Ledger(self.folder / "ledger.sqlite", reading=True)) as ledger:
            return last_ranking(ledger)

    def load_model(self, round_: int | None = None) -> tuple[Network, int]:
        """Load the weights after a round to the CPU; returns model and round.

        They are the weights that miners received, or their average over the last rounds if the checkpoint has it.
        Without a round, they are the newest checkpoint's, unless the run keeps clearly better ones (`run.patience`).
        Raises CheckpointError if the checkpoint is missing or damaged, or if its digest differs from the ledger.
        """
        weights, number = _load_weights(self, round_, ())
        return build_network(self.shape, weights), number


def _load_weights(run: StoredRun, round_: int | None, bases: Sequence[str]) -> tuple[FlatState, int]:
    if not run.checkpoints:
        raise CheckpointError(f"{run.path} has no checkpoint yet")
    number = next(iter(run.checkpoints)) if round_ is None else round_
    if number not in run.checkpoints:
        kept = ", ".join(map(str, sorted(run.checkpoints)))
        raise CheckpointError(f"{run.path} has no checkpoint of round {number}; kept are those of {kept}")
    folder, name = run.folder / "checkpoints", run.checkpoints[number]
    weights = FlatState(run.shape.schema())
    checkpoint = checkpoints.load(folder, name, weights.schema, None)
    for tensor, values in checkpoint.further.get("broadcast", checkpoint.model).items():
        weights.views[tensor].copy_(values)
    with closing(Ledger(run.folder / "ledger.sqlite", reading=True)) as ledger:
        named = ledger.model_after(number)
    # Encode and decode the weights as for miners; the digests and losses in the ledger are those of decoded weights.
    # The exact weights come first, as rounding works in place. Streaming sends them whatever the run's codec is, and
    # a run may have begun with bf16 and gone on with fp32.
    for sent_as in dict.fromkeys((REQUIRED_CODEC, run.codec, ROUNDED_CODEC)):
        codec.round_trip(codec.get(sent_as, "state"), weights.schema, weights.flat)
        if model_digest(weights.schema, weights.memory(), threads=2) == named:
            break
    else:
        raise CheckpointError(f"{folder / name} is not the model that the ledger names")
    best = read_state(checkpoint.state).best if round_ is None and "best" in checkpoint.further else None
    chosen = "best" if best else "average"
    if best and best.is_tie:
        chosen = "average" if best.last_averaged else ""
    for tensor, values in checkpoint.further.get(chosen, {}).items():
        weights.views[tensor].copy_(values)
    if run.shape.lora:
        restore_base(run.shape.lora.base, run.path, (*bases, read_recipe(run.path).init))
    return weights, best.round if best and not best.is_tie else number


def find_run(path: str | os.PathLike[str]) -> str:
    """Return `path` or, if it is a folder of runs, the one that trained last; says on stderr which one that is."""
    name = os.fspath(path)
    folder = Path(os.path.expanduser(name))  # `Path.expanduser` would raise for an unknown home directory
    latest = _latest_run(folder) if name and not (folder / "config.json").exists() else None
    if latest is None:
        return name
    warn(f"using {latest}, the run in {folder} that trained last")
    return str(latest)


def _latest_run(folder: Path) -> Path | None:
    """Return the run in `folder` whose last round is the newest; None if no run there has a round."""
    files = [file for file in folder.glob("*/rounds.jsonl") if file.stat().st_size]
    return max(files, key=os.path.getmtime).parent if files else None


def holds_run(path: Path) -> bool:
    """Whether a folder is a run directory."""
    return (path / "config.json").is_file() and (path / "ledger.sqlite").is_file()


def run_folder(run_dir: str | os.PathLike[str]) -> Path:
    """Return the path of a run directory. Raises RunDirectoryError if it holds no run."""
    path = path_of("--run.dir", os.fspath(run_dir))
    if not holds_run(path):
        other = _latest_run(path.parent)
        hint = f", such as {other}" if other else ""
        raise RunDirectoryError(f"{path} holds no run; name one with --run.dir{hint}")
    return path


def open_run(run_dir: str | os.PathLike[str]) -> StoredRun:
    """Open a run without changing it; in a folder of runs, the one that trained last."""
    path = run_folder(find_run(run_dir))
    with ExitStack() as stack:
        run = _read(path, stack.enter_context(readable(path, warn, RANKING_CONVERSION)))
        weakref.finalize(run, stack.pop_all().close)  # a converted copy lives as long as the object
    return run


def _read(path: Path, folder: Path) -> StoredRun:
    file = folder / "config.json"
    try:
        facts = json.loads(file.read_text(encoding="utf-8"))
        shape = msgspec.convert(facts["model"], ModelShape)
        state_codec = str(facts["identity"]["codec.state"])
    except (ValueError, KeyError, TypeError, msgspec.ValidationError) as error:
        raise RunDirectoryError(f"{file} is damaged: {error}") from error
    with closing(Ledger(folder / "ledger.sqlite", reading=True)) as ledger:
        named = {number: name for number, name in ledger.checkpoints() if (folder / "checkpoints" / name).is_dir()}
        end = read_end(ledger)
        # a run without a stored end, such as a follower's, has published its key if it is finished
        finished = end.is_complete if end and end.cause.finishes else "evaluation_key" in facts
        return StoredRun(path, facts, shape, named, ledger.history_head, state_codec, folder, finished)


def open_model(run: StoredRun, round_: int | None = None) -> tuple[StoredRun, Network, int]:
    """Do as `open_weights`, and build the model on the CPU."""
    run, weights, number = open_weights(run, round_)
    return run, build_network(run.shape, weights), number


def open_weights(
    run: StoredRun, round_: int | None = None, bases: Sequence[str] = ()
) -> tuple[StoredRun, FlatState, int]:
    """Load the trained weights as `run.load_model` does, even while a validator removes old checkpoints.

    If the checkpoint cannot be read and the run's list of checkpoints has changed, it retries with the new list.
    Returns the run, the weights and the round. `bases`: folders to which the base of adapters may have moved.
    """
    while True:
        try:
            return run, *_load_weights(run, round_, bases)
        except RunDirectoryError:
            later = open_run(run)
            if later.checkpoints == run.checkpoints:
                raise
            run = later
