"""The settings that a resumed run takes from its config.json."""

from dataclasses import replace
from pathlib import Path

import msgspec

from fedgpt2.config import Optimizer, ValidatorConfig, path_of
from fedgpt2.config.defaults import MUONS, resolve
from fedgpt2.errors import RunDirectoryError
from fedgpt2.ledger.run_info import RunInfo, read_info
from fedgpt2.settings import Auto
from fedgpt2.storage.files import disk_errors

__all__ = ["earlier_schedule", "has_checkpoint", "resolve_for_run"]


class _Schedule(msgspec.Struct):
    """The settings in config.json that decide the learning rate."""

    optimizer: Optimizer
    rounds: int
    tokens: int = 0


def resolve_for_run(config: ValidatorConfig) -> ValidatorConfig:
    """Give the settings that were left to the run their values; a run in `--run.dir` keeps those that it began with.

    Blocking. Raises RunDirectoryError if its config.json is damaged.
    """
    path = path_of("--run.dir", config.run.dir)
    with disk_errors(path):
        found = read_info(path) if has_checkpoint(path) else None
    if found is None:
        return resolve(config)
    model = replace(config.model, init=found.identity.init or config.model.init)
    codec, optimizer = config.codec, config.optimizer
    if isinstance(optimizer.name, Auto) and found.identity.optimizer in MUONS:
        optimizer = replace(optimizer, name=found.identity.optimizer)
    if isinstance(codec.state, Auto) and codec.update == "none":
        codec = replace(codec, state=found.identity.state_codec)
    resolved = resolve(replace(config, model=model, codec=codec, optimizer=optimizer), found.defaults)
    return replace(resolved, model=config.model)


def has_checkpoint(path: Path) -> bool:
    """Whether a run directory has a checkpoint; without one, its run begins anew."""
    return any(path.glob("checkpoints/round-*"))


def earlier_schedule(config: ValidatorConfig, found: RunInfo) -> ValidatorConfig:
    """Return `config` with the optimizer and the end that `found` states. Raises RunDirectoryError if it is damaged."""
    try:
        stored = msgspec.convert(found.settings, _Schedule)
    except msgspec.ValidationError as error:
        raise RunDirectoryError(f"config.json of {config.run.dir} had damaged settings: {error}") from error
    earlier = replace(config, optimizer=stored.optimizer, rounds=stored.rounds, tokens=stored.tokens)
    return resolve(earlier, found.defaults)
