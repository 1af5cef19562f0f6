"""Decide what a run holds out, and on how many sequences it measures the validation loss. Blocking."""

from dataclasses import replace
from pathlib import Path

from fedgpt2.batch import Batch
from fedgpt2.config import Data, ValidatorConfig, path_of
from fedgpt2.config.conditions import REMOTE
from fedgpt2.config.data import NO_FILES, OFF
from fedgpt2.config.table import is_open
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.manifest import Manifest, read_manifest
from fedgpt2.data.prepared import PreparedSource
from fedgpt2.data.reading import NO_SPLIT
from fedgpt2.data.validation import validation_batch, validation_size
from fedgpt2.errors import UsageError
from fedgpt2.reporting.ledger.run_info import RunInfo, read_info
from fedgpt2.system.storage.files import disk_errors
from fedgpt2.validator.plan.schedule import affordable_sequences
from fedgpt2.validator.run.settings import has_checkpoint, new_run_advice

__all__ = ["data_of", "overlap_notice", "report_batch", "with_validation"]


def data_of(config: ValidatorConfig, begun: Manifest | None) -> Data:
    """Return the settings by which the run's data is read. Raises UsageError if they cannot hold.

    With other people's miners, `--data.held_out off` keeps a share: the loss gate needs data that they have not had.
    `begun`: the manifest of the run, if it is resumed.
    """
    has_others = REMOTE.holds(config) or config.validator.invite or config.data.share
    if has_others and begun and begun.split == NO_SPLIT:
        raise UsageError(
            f"{config.run.dir} has trained on all its data, so none is left to check the work of other people's "
            f"miners; go on without them, or {new_run_advice(config)}"
        )
    if config.data.held_out != OFF:
        return config.data
    if begun and begun.split != NO_SPLIT and (found := _begun_run(config)):
        stored = found.settings.get("data")
        if isinstance(stored, dict) and stored.get("held_out") != OFF:
            raise UsageError(f"--data.held_out {OFF}: {config.run.dir} keeps its split; {new_run_advice(config)}")
    return replace(config.data, held_out=NO_FILES) if has_others else config.data


def _begun_run(config: ValidatorConfig) -> RunInfo | None:
    """Return the config.json of a run that has a round. One that was killed may have rounds and no checkpoint."""
    path = path_of("--run.dir", config.run.dir)
    rounds = path / "rounds.jsonl"
    with disk_errors(path):
        return read_info(path) if has_checkpoint(path) or (rounds.exists() and rounds.stat().st_size) else None


def overlap_notice(config: ValidatorConfig, corpus: Corpus) -> str | None:
    """Return a warning for a new run that goes on from one of ours, and draws its validation set from other data.

    The held-out share is a rank among all documents, so adding some moves the border over trained ones. An export does
    not list its documents, so the overlap itself is unknown.
    """
    source = corpus.source
    is_drawn = isinstance(source, PreparedSource) and not source.header.account.held_out_files
    if not (config.model.init and is_drawn) or corpus.manifest.split == NO_SPLIT or _begun_run(config):
        return None
    export = Path(config.model.init).expanduser()
    if not (export / "run.json").is_file():
        return None
    trained = read_manifest(export.parent)  # of the run, if the export is still in its directory
    if trained and trained.files == corpus.manifest.files and not trained.trained_on_held_out:
        return None
    return (
        "the validation set is drawn anew: if this data set has rows on which the initial model was trained, some may "
        "now be held out, and make the validation loss too low; --data.held_out FILE gives both runs the same one"
    )


def with_validation(config: ValidatorConfig, typed: ValidatorConfig, corpus: Corpus) -> ValidatorConfig:
    """Fit the default of `--run.eval_windows` to the sizes of data and run. Raises CorpusError.

    `typed`: the same settings before they were resolved.
    """
    if not is_open(typed, "run.eval_windows"):
        return config
    wanted = config.run.eval_windows
    if config.run.patience:  # otherwise the loss decides nothing, and miners would wait for it in vain
        wanted = max(wanted, affordable_sequences(config, corpus.training_tokens()))
    return replace(config, run=replace(config.run, eval_windows=validation_size(corpus, wanted)))


def report_batch(corpus: Corpus, count: int) -> Batch:
    """Read up to `count` validation sequences of a run; none if it may have trained on them. Raises CorpusError."""
    if corpus.manifest.trained_on_held_out:
        return corpus.score_batch(())
    return validation_batch(corpus, count)
