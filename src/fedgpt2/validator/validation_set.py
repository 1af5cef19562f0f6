"""Decide what a run holds out, and on how many sequences it measures the validation loss. Blocking."""

from dataclasses import replace

from fedgpt2.config import Data, ValidatorConfig, path_of
from fedgpt2.config.conditions import REMOTE
from fedgpt2.config.data import NO_FILES, OFF
from fedgpt2.config.default_rows import is_open
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.reading_rules import NO_SPLIT
from fedgpt2.errors import UsageError
from fedgpt2.reporting.observe.formatting import many
from fedgpt2.run.run_info import RunInfo, read_info
from fedgpt2.run.settings import has_checkpoint, new_run_advice
from fedgpt2.system.storage.files import disk_errors
from fedgpt2.validator.plan.schedule import affordable_sequences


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
    """Return a line on the held-out rows that the initial model has been trained on, if there are any.

    Raises UsageError if no other is left, and only the validation loss would end the run.
    """
    unseen = corpus.unseen_texts()
    if unseen is None:
        return None
    cause = "the initial model may have been trained on"
    if unseen:
        return f"the validation set has only {many(len(unseen), 'row')}, because {cause} the other held-out ones"
    if not (config.rounds or config.tokens or config.epochs):
        raise UsageError(
            f"{cause} all held-out rows, so no validation loss can end this run; give --epochs, or name other rows "
            "with --data.held_out FILE"
        )
    return f"this run has no validation loss, because {cause} all held-out rows; --data.held_out FILE names others"


def with_validation(config: ValidatorConfig, typed: ValidatorConfig, corpus: Corpus) -> ValidatorConfig:
    """Fit the default of `--run.eval_windows` to the sizes of data and run. Raises CorpusError.

    `typed`: the same settings before they were resolved.
    """
    if not is_open(typed, "run.eval_windows"):
        return config
    wanted = config.run.eval_windows
    if config.run.patience:  # otherwise the loss decides nothing, and miners would wait for it in vain
        wanted = max(wanted, affordable_sequences(config, corpus.training_tokens()))
    return replace(config, run=replace(config.run, eval_windows=corpus.validation_size(wanted) or wanted))
