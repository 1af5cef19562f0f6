"""Settings for each kind of network, chosen by `--codec.profile`; docs/communication.md has the measurements."""

from collections.abc import Mapping
from typing import TypeVar

from fedgpt2.config.flags import replace_values, values_of
from fedgpt2.config.network import is_loopback
from fedgpt2.config.programs import SimulationConfig, ValidatorConfig
from fedgpt2.config.training import PLANNED
from fedgpt2.errors import UsageError
from fedgpt2.settings import Auto, auto

__all__ = ["PROFILES", "with_profile"]

PROFILES: Mapping[str, Mapping[str, str | int]] = {
    "loopback": {},
    "lan": {"codec.gradient": "int4", "codec.update": "int4"},
    "wan": {
        "codec.gradient": "top128",
        "codec.update": "top512",
        "optimizer.local_steps": 6,
        "data.windows": 48,
    },
}
"""For each profile, the settings whose defaults it replaces, with their new values."""

_PLANNED = ("codec.gradient", "codec.update")

C = TypeVar("C", ValidatorConfig, SimulationConfig)


def with_profile(config: C) -> C:
    """Return `config` with the values of its profile for the settings that the user has not given.

    If no profile is named, a validator uses `loopback` if all its miners are on this machine, else `lan`. These two
    differ only in the encoding of the tensors. If `lan` is chosen in this way and `codec.state` is not fp32,
    `codec.update` keeps its default, because any other value needs fp32. If the user has given neither a codec, nor
    local steps, nor a number of windows, the planner chooses the codecs in place of `lan`; so it does for simulated
    miners with a speed. Raises UsageError for an unknown profile.
    """
    codec = config.codec
    if codec.profile and codec.profile not in PROFILES:
        raise UsageError(f"--codec.profile {codec.profile}: no such profile; one of {', '.join(PROFILES)}")
    left = {key for key, value in values_of(config).items() if isinstance(value, Auto)}
    if not codec.profile and codec.state != "fp32":
        left.discard("codec.update")
    values = {**PROFILES[codec.profile or _usual(config)]}
    emulated = isinstance(config, SimulationConfig) and config.emulate.speed > 0
    sized = "data.windows" in left or not config.data.windows or emulated
    if (
        not codec.profile
        and (values or emulated)
        and sized
        and {*_PLANNED} <= left
        and not config.optimizer.local_steps
    ):
        values = dict.fromkeys(_PLANNED, auto(PLANNED))  # marked, since a run of earlier defaults keeps those of `lan`
    if emulated:
        values.setdefault("data.windows", 0)
    return replace_values(config, {key: value for key, value in values.items() if key in left})


def _usual(config: ValidatorConfig | SimulationConfig) -> str:
    """Return the profile that is used if none is named."""
    if isinstance(config, SimulationConfig):
        return "loopback"
    places = [axon.rpartition("@")[2] for axon in config.axons.addresses]
    local = all(place.isdecimal() or is_loopback(place.rpartition(":")[0]) for place in places)
    return "loopback" if local and not config.chain.netuid else "lan"
