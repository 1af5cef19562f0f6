"""The settings that a follower takes from its leader: those of the training, but never those of a machine.

A follower also keeps its own ranking, and decides itself where its text is and which code it imports.
"""

from dataclasses import replace

import msgspec

from fedgpt2.config import Model, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.config.flags import flags_of, replace_values, values_of
from fedgpt2.errors import SetupError, UsageError, printable
from fedgpt2.protocol.following import (
    FOLLOWER_PROTOCOL,
    RunStatement,
)
from fedgpt2.run.directory import RunDirectory
from fedgpt2.run.settings import is_kept
from fedgpt2.setting_fields import plain
from fedgpt2.validator.miners.orders import OrderBook
from fedgpt2.version import __version__

_OWN = (
    *("model.", "ranking.", "checkpoint."),
    *("data.source", "data.revision", "data.column", "data.format", "data.encoding", "data.roles", "data.held_out"),
    *("data.question", "data.answer", "data.sheet", "data.sites", "privacy."),
)
_IMPORTED = ("optimizer.name", "aggregation.rule")  # these may name a module


def _is_shared(key: str) -> bool:
    return is_kept(key) and not key.startswith(_OWN)


def describe_run(config: ValidatorConfig, directory: RunDirectory, orders: OrderBook, term: int) -> RunStatement:
    """Return what a leader with the resolved settings `config` tells its followers."""
    model = msgspec.to_builtins(config.model)
    settings = {key: plain(value) for key, value in values_of(config).items() if _is_shared(key)}
    return RunStatement(
        run_id=directory.run_id,
        term=term,
        sender=orders.signer.hotkey,
        package=__version__,
        protocol=FOLLOWER_PROTOCOL,
        settings=settings,
        model={name: value for name, value in model.items() if value or name not in ("vocabulary", "config")},
        manifest=orders.manifest.ref,
        seq_len=directory.manifest.seq_len,
    )


def settings_for(run: RunStatement, own: ValidatorConfig) -> ValidatorConfig:
    """Return the resolved settings with which a validator follows `run`; `own`: those that its operator gave.

    Raises SetupError if the leader's are invalid here, UsageError if they name code that `own` does not name.
    """
    flags = {flag.key: flag for flag in flags_of(own) if _is_shared(flag.key) and flag.key in run.settings}
    try:
        values = {key: flag.read(str(run.settings[key]), flag.name) for key, flag in flags.items()}
        config = replace(replace_values(own, values), model=msgspec.convert(run.model, Model))
        chosen = resolve(config)
    except (UsageError, msgspec.ValidationError) as error:
        raise SetupError(printable(f"the leader, fedgpt2 {run.package}, has invalid settings: {error}")) from error
    for key in _IMPORTED:
        if ":" in values.get(key, "") and values[key] != flags[key].default:
            flag = printable(f"{flags[key].name} {values[key]}")
            raise UsageError(f"the leader trains with code of its own; if you have it and trust it, add {flag}")
    return plain(replace(config, ranking=chosen.ranking, checkpoint=chosen.checkpoint))
