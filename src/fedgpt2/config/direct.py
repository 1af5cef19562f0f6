"""Decide whether `fedgpt2 train` takes direct rounds while it works alone, or checks every round."""

from collections.abc import Mapping
from dataclasses import replace

from fedgpt2.config.flags import values_of
from fedgpt2.config.programs import TrainConfig
from fedgpt2.errors import UsageError
from fedgpt2.settings import Auto

__all__ = ["decide_direct"]

# These settings have an effect only in checked rounds, so whoever types one gets such rounds.
_CHECKS = ("codec.", "aggregation.", "ranking.")
# The same, but they count only if they are changed: a Python program passes them along with the rest of their group.
_DETAILS = ("round.ahead", "run.score_windows", "limits.gradient_norm", "gradient.log")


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
    is_checked = obstacle or was_checked or _asks_for_checks(typed)
    return replace(config, direct="off" if is_checked else "on")


def _asks_for_checks(typed: Mapping[str, object]) -> bool:
    usual = values_of(TrainConfig())
    if any(typed.get(key, usual[key]) != usual[key] for key in _DETAILS):
        return True
    chosen = [key for key, value in typed.items() if not isinstance(value, Auto)]
    return typed.get("round.streaming") == "on" or any(key.startswith(_CHECKS) for key in chosen)


def _obstacle(config: TrainConfig) -> str | None:
    """Return a flag that needs orders and signed contributions in every round; None if there is none."""
    obstacles = {
        "--miners": config.miners,
        "--axons": config.axons.addresses,
        "--round.min_miners": config.round.min_miners > 1,
        "--chain.netuid": config.chain.netuid,
        "--followers.port": config.followers.port,
        "--follow": config.follow,
        "--takeover.validators": config.takeover.validators,
        "--takeover.etcd": config.takeover.etcd,
        "--optimizer.local_steps": config.optimizer.local_steps,
        "--codec.profile": config.codec.profile,
        "--codec.update": config.codec.sends_updates,
        "--gradient.strategy": config.gradient.strategy != "exact",
    }
    return next((flag for flag, holds in obstacles.items() if holds), None)
