"""The run that `fedgpt2 plan` is asked about, and its memory. Of a published model, no weights are downloaded."""

import tempfile
from contextlib import closing
from dataclasses import replace

from fedgpt2.api.run_export import exported_init
from fedgpt2.api.settings import warn
from fedgpt2.api.shared_gpu import host_bytes
from fedgpt2.config import Data, Model, ReversePort, Run, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.config.forecast import ForecastSettings
from fedgpt2.errors import UsageError
from fedgpt2.model.pretrained.folder import sized
from fedgpt2.protocol.streaming import STREAMING
from fedgpt2.training.algorithms import algorithm_of_strategy
from fedgpt2.validator.program import open_text
from fedgpt2.validator.run.epochs import with_epochs, with_steps
from fedgpt2.validator.run.length import with_length
from fedgpt2.validator.step.device_needs import miner_bytes

__all__ = ["gpu_bytes", "planned_model", "with_data"]


def planned_model(given: ForecastSettings) -> Model:
    """Return the model with its sizes and adapters. Raises UsageError. Blocking."""
    init = given.model.init
    if init and not (given.tokens or _reads_data(given)):
        raise UsageError("--model.init needs a length: add --data.source and --epochs, or --tokens")
    return sized(exported_init(Model(given.model.preset, init), warn), given.lora)


def with_data(typed: ValidatorConfig, given: ForecastSettings) -> ValidatorConfig:
    """Give unresolved settings the length and the first batch that `train` has on the data set, if one is named.

    Blocking. Raises UsageError or CorpusError.
    """
    if not _reads_data(given):
        return typed
    with tempfile.TemporaryDirectory() as empty:  # the machines need not be this one, so no device is asked
        epochs = given.epochs or (0.0 if given.tokens else 1.0)
        config = resolve(replace(typed, epochs=epochs, device="cpu", run=Run(dir=empty)))
        with closing(open_text(config)) as corpus:
            config = with_steps(with_epochs(with_length(config, corpus.manifest), corpus), typed, corpus)
    optimizer = replace(typed.optimizer, first_batch=config.optimizer.first_batch)
    data = replace(typed.data, seq_len=corpus.manifest.seq_len) if corpus.manifest.packed else typed.data
    return replace(typed, tokens=config.tokens, optimizer=optimizer, data=data)


def _reads_data(given: ForecastSettings) -> bool:
    return bool(given.epochs) or given.data.source != Data().source


def gpu_bytes(run: ValidatorConfig) -> dict[str, int]:
    """Return the least memory on the GPU of the "host" of a resolved run, and on that of each other "miner"."""
    with_friends = replace(run, validator=ReversePort(invite=True))
    return {"host": host_bytes(with_friends), "miner": miner_bytes(run, 1, algorithm_of_strategy(STREAMING))}
