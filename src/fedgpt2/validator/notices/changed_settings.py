"""Say what each setting does that a resumed run gets anew, or why it does nothing. No I/O."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.flags import replace_values, values_of
from fedgpt2.terminal import shell_word
from fedgpt2.validator.plan.schedule import Position, decays, learning_rate, round_tokens

_JUMP = 1.5  # a learning rate that a restart multiplies by more than this gets a notice


def rate_notice(config: ValidatorConfig, earlier: ValidatorConfig, at: Position) -> str | None:
    """Return a notice if the settings `config` raise the learning rate at `at` far above that of the `earlier` ones."""
    before, now = learning_rate(earlier, at), learning_rate(config, at)
    if now <= _JUMP * before:
        return None
    rises = f"the learning rate rises from {before:.2e} to {now:.2e} in round {at.round}"
    if earlier.optimizer != config.optimizer:
        return f"{rises}, because the --optimizer settings have changed"
    return (
        f"{rises}, because its decay now ends later, and the loss may rise for a while; "
        f"--optimizer.horizon {at.round - 1} keeps it low"
    )


_WARMUP = ("optimizer.warmup", "optimizer.warmup_tokens")
_DECAY = ("optimizer.min_lr_factor", "optimizer.horizon", "optimizer.decay")
_RATE = ("optimizer.lr", *_WARMUP, *_DECAY)
_BATCH = ("optimizer.batch", "optimizer.first_batch", "optimizer.critical_batch")
_OF_ADAM = ("optimizer.beta2", "optimizer.eps")
# With these, other data would have been refused.
_READING = (
    *("data.column", "data.question", "data.answer", "data.format", "data.encoding", "data.sheet", "data.roles"),
    *("data.revision", "data.person", "data.record"),
)
_OF_GROUPS = (  # keys and their beginnings
    *("codec.", "aggregation.", "ranking.", "round.", "limits.", "run.score_windows", "run.check_budget"),
    "optimizer.warmup_exchanges",
    *("data.max_slots", "data.lease", "data.trial_share", "data.share", "data.span", "data.max_pages"),
)
_TITLES = {"muon": "Muon", "muon_whitened": "Muon", "adamw": "AdamW", "sgd": "SGD"}


def unused_notice(config: ValidatorConfig, former: Mapping[str, Any]) -> str | None:
    """Return a line for a run that has no round left; None if no setting has changed.

    `former`: the stored value of each changed setting, by `Flag.key`.
    """
    if not former:
        return None
    return f"{_flags(config, former)}: no effect, because no round is left; the run keeps its settings"


def effect_notices(
    config: ValidatorConfig, earlier: ValidatorConfig, former: Mapping[str, Any], at: Position, *, is_direct: bool
) -> list[str]:
    """Return a line for each effect that changed settings have on a run that goes on.

    `config`: the resolved settings.
    `earlier`: the same with the optimizer and the end that the run had.
    `former`: the stored value of each changed setting, by `Flag.key`.
    `at`: the next round.
    `is_direct`: whether the run takes direct rounds while it is alone.
    """
    by_effect: dict[str, dict[str, Any]] = {}
    for key, value in former.items():
        if key in _RATE:
            effect = _on_rate(config, earlier, {key: former[key] for key in _RATE if key in former}, at)
        elif key in _BATCH:
            effect = _on_batch(config, earlier, at)
        else:
            effect = _on_others(config, key, at, is_direct=is_direct)
        by_effect.setdefault(effect, {})[key] = value
    lines = [f"{_flags(config, keys)}: {effect}" for effect, keys in by_effect.items()]

    # A later end raises the rate too, because the decay then has further to go.
    is_same_rate = not former.keys() & _RATE
    if is_same_rate and (line := rate_notice(config, replace(earlier, optimizer=config.optimizer), at)):
        lines.append(line)
    return lines


def _on_rate(config: ValidatorConfig, earlier: ValidatorConfig, former: Mapping[str, Any], at: Position) -> str:
    unchanged = replace_values(config, former)  # with today's end, which changes the rate too
    now = learning_rate(config, at)
    name = _TITLES.get(config.optimizer.name, config.optimizer.name)
    if now != learning_rate(unchanged, at):
        before = learning_rate(earlier, at)
        return f"the learning rate of {name} goes from {before:.2e} to {now:.2e} in round {at.round}"
    if not former.keys() & _DECAY:
        return "no effect, because the warm-up is over" if former.keys() & _WARMUP else "no effect"
    if decays(config) or decays(unchanged):
        return f"the learning rate of {name} stays at {now:.2e} in round {at.round}, and decays differently later"
    if config.optimizer.min_lr_factor == 1:
        return "no effect, because the learning rate does not decay with --optimizer.min_lr_factor 1"
    return "no effect, because the learning rate decays only in a run with --epochs, --tokens or --rounds"


def _on_batch(config: ValidatorConfig, earlier: ValidatorConfig, at: Position) -> str:
    if config.data.windows:
        return "no effect on the batch size, because --data.windows sets it"
    before = round_tokens(earlier, at.before)
    now = round_tokens(config, at.before)
    if now != before:
        return f"the batch size goes from {before:,} to {now:,} tokens in round {at.round}"
    # the batch is the smallest of a ramp and two limits
    return f"no effect yet, because another setting keeps the batch size at {now:,} tokens"


def _on_others(config: ValidatorConfig, key: str, at: Position, *, is_direct: bool) -> str:
    if key in _READING and config.data.sites:
        return "this machine's site checks whether it still reads its rows as before"
    if key in _READING:
        return "no effect, because the data set reads as before"
    if key in _OF_ADAM and config.optimizer.name == "sgd":
        return "no effect, because the optimizer is SGD"
    if is_direct and key.startswith(_OF_GROUPS):
        return "no effect until another machine joins"
    if key == "run.eval_windows":
        return "the validation loss is measured on other sequences from now on, so do not compare it with earlier ones"
    return f"in effect from round {at.round} on"


def _flags(config: ValidatorConfig, former: Mapping[str, Any]) -> str:
    values = values_of(config)
    return ", ".join(f"--{key} {_typed(values[key])} (was {_typed(value)})" for key, value in former.items())


def _typed(value: object) -> str:
    """Return a value as a user would type it."""
    if isinstance(value, bool):
        return str(value).lower()
    return f"{value:g}" if isinstance(value, float) else shell_word(str(value))
