"""Decide whether `fedgpt2 train` takes direct rounds while it works alone, or checks every round."""

from collections.abc import Mapping
from dataclasses import replace
from typing import TypeVar

from fedgpt2.config.flags import values_of
from fedgpt2.config.programs import TrainConfig, ValidatorConfig
from fedgpt2.errors import UsageError
from fedgpt2.setting_fields import Auto

V = TypeVar("V", bound=ValidatorConfig)

# These settings have an effect only in checked rounds, so whoever types one gets such rounds.
_CHECKS = ("codec.", "aggregation.", "ranking.")
# The same, but they count only if they are changed: a Python program passes them along with the rest of their group.
_DETAILS = ("run.score_windows", "limits.gradient_norm", "gradient.log")
# A setting that counts rounds was chosen for rounds of one step; see `validator.direct_rounds.ends_round`.
_COUNTING_ROUNDS = ("rounds", "optimizer.horizon", "run.eval_every", "checkpoint.every", "data.windows")


class _Off(Auto, str):
    """The value `off` that `--direct auto` became, with its cause, which the other settings no longer show."""

    cause: str


def decide_direct(config: TrainConfig, typed: Mapping[str, object], *, was_checked: bool) -> TrainConfig:
    """Return `config` with `direct` either on or off.

    `typed`: the settings that the user has given, by `Flag.key`. `was_checked`: whether it resumes a run that had no
    direct rounds at its last start. Raises UsageError for a wrong `--direct`.
    """
    if config.direct not in ("auto", "on", "off"):
        raise UsageError(f"--direct {config.direct}: one of auto, on, off")
    obstacle = _obstacle(config)
    if config.direct == "on" and obstacle:
        raise UsageError(f"--direct on does not work with this {obstacle}: leave one of them out")
    if config.direct != "auto":
        return config
    off = _Off("off")
    if obstacle:
        off.cause = f"{obstacle} needs such rounds"
    elif flag := _flag_of_checks(typed):
        off.cause = f"{flag} applies only to such rounds; with --direct on, they begin when another machine joins"
    elif was_checked:
        off.cause = "the run had such rounds at its last start; --direct on changes that"
    else:
        return replace(config, direct="on")
    return replace(config, direct=off)


def with_typed_checks(config: V, typed: Mapping[str, object]) -> V:
    """Return `config` without a budget for checks if the user has said how rounds are checked, but gave no budget.

    `typed`: as for `decide_direct`.
    """
    about_checks = {key: value for key, value in typed.items() if not key.startswith(("codec.", "round."))}
    if "run.check_budget" in typed or not (typed.get("direct") == "off" or _flag_of_checks(about_checks)):
        return config
    return replace(config, run=replace(config.run, check_budget=1.0))


def why_checked(config: TrainConfig) -> str:
    """Return why every round is checked, for settings that `decide_direct` has returned with `direct` off."""
    return config.direct.cause if isinstance(config.direct, _Off) else "--direct is off"


def one_step_flags(config: ValidatorConfig) -> list[str]:
    """Return the flags, typed or kept by a resumed run, that limit each direct round to one optimizer step."""
    values = values_of(config)
    return [f"--{key}" for key in _COUNTING_ROUNDS if values[key] and not isinstance(values[key], Auto)]


def _flag_of_checks(typed: Mapping[str, object]) -> str | None:
    """Return a typed flag that has an effect only in checked rounds; None if there is none."""
    usual = values_of(TrainConfig())
    for key, value in typed.items():
        if key in _DETAILS and value != usual[key]:
            return f"--{key}"
        if key.startswith(_CHECKS) and not isinstance(value, Auto):
            return f"--{key}"
    return "--round.streaming on" if typed.get("round.streaming") == "on" else None


def _obstacle(config: TrainConfig) -> str | None:
    """Return a flag that needs orders and signed contributions in every round; None if there is none."""
    obstacles = {
        "--data.sites": config.data.sites,
        "--miners": config.miners,
        "--axons": config.axons.addresses,
        "--round.min_miners": config.round.min_miners > 1,
        "--chain.netuid": config.chain.netuid,
        "--followers.port": config.followers.port,
        "--follow": config.follow,
        "--takeover.validators": config.takeover.validators,
        "--takeover.etcd": config.takeover.etcd,
        "--codec.profile": config.codec.profile,
        "--codec.update": config.codec.sends_updates,
        "--gradient.strategy": config.gradient.strategy != "exact",
    }
    return next((flag for flag, holds in obstacles.items() if holds), None)
