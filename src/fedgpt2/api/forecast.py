"""Estimate, before a run, how long a group of machines would take, by the laws with which a validator plans."""

import os
from dataclasses import dataclass, field, replace
from typing import Any

from fedgpt2.api.planned_run import gpu_bytes, planned_model
from fedgpt2.api.settings import from_python
from fedgpt2.config import Codec, Emulation, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.config.forecast import ForecastSettings, ValidatorLink
from fedgpt2.config.training import PLANNED, positive_numbers
from fedgpt2.errors import UsageError
from fedgpt2.plan.choice import Candidate, Choice, choose
from fedgpt2.plan.forecast import Machine, Run, shared_link
from fedgpt2.plan.link import ROUND_TRIPS
from fedgpt2.types import Hotkey
from fedgpt2.validator.miners.choosing import run_of

__all__ = ["Forecast", "forecast"]

_PASSES = 8


@dataclass(frozen=True)
class Forecast:
    """Estimated hours until the loss that one machine has after `tokens`."""

    hours: float
    hours_alone: float  # of the fastest machine
    hours_with_mirror: float
    hours_with_fast_validator: float  # if its link had no limit
    gpu_bytes: dict[str, int] = field(default_factory=dict, kw_only=True)  # at least, of the "host" and of a "miner"
    tokens: int
    group_tokens: int  # that the group needs for the same loss: its `--tokens`
    way: str  # of training
    left_out: dict[int, str]  # place in `speeds`, from 1 -> why that machine would get no orders


def forecast(
    config: ForecastSettings | str | os.PathLike[str] | None = None,
    **settings: Any,  # noqa: ANN401  (each has the type of its setting)
) -> Forecast:
    """Estimate the hours and the memory of a run, as `fedgpt2 plan` does."""
    given = from_python(ForecastSettings(), config, settings)
    speeds = positive_numbers("--speeds", given.speeds)
    if not speeds:
        raise UsageError("--speeds is missing: give each machine's tokens a second, such as --speeds 110000 55000")
    validator = ValidatorConfig(model=planned_model(given), codec=Codec(gradient=PLANNED, update=PLANNED))
    resolved = resolve(replace(validator, tokens=given.tokens))
    run = run_of(resolved, resolved.model.shape.window, given.validator.pause)
    choice, mirrored, unlimited = (
        _choice(run, given, speeds, link)
        for link in (given.validator, replace(given.validator, mirror=True), ValidatorLink(0.0, 0.0))
    )
    exchange = choice.estimate.exchange
    return Forecast(
        hours=choice.estimate.seconds / 3600,
        hours_alone=run.tokens / max(speeds) / 3600,
        hours_with_mirror=mirrored.estimate.seconds / 3600,
        hours_with_fast_validator=unlimited.estimate.seconds / 3600,
        tokens=run.tokens,
        gpu_bytes=gpu_bytes(resolved),
        group_tokens=round(run.tokens * choice.estimate.token_factor),
        way=str(exchange or "a gradient a round"),
        left_out={int(place): why for place, why in choice.left_out.items()},
    )


def _choice(run: Run, given: ForecastSettings, speeds: list[float], validator: ValidatorLink) -> Choice:
    downs, ups = _each("--down", given.down, len(speeds)), _each("--up", given.up, len(speeds))
    shared = Emulation(validator_down=validator.down, validator_up=validator.up, mirror=validator.mirror)
    candidates = {}
    for place, (speed, down, up) in enumerate(zip(speeds, downs, ups, strict=True), 1):
        seconds_down, seconds_up = shared_link(replace(shared, down=down, up=up), len(speeds))
        machine = Machine(speed, seconds_down, seconds_up, ROUND_TRIPS * given.delay / 1000)
        candidates[Hotkey(str(place))] = Candidate(machine)
    longer = run
    for _ in range(_PASSES):  # the group needs more tokens, and a longer run needs fewer more
        choice = choose(longer, candidates, left=longer.tokens)
        longer = replace(run, tokens=round(run.tokens * choice.estimate.token_factor))
    return choose(longer, candidates, left=longer.tokens)


def _each(flag: str, words: tuple[str, ...], machines: int) -> list[float]:
    rates = positive_numbers(flag, words)
    if len(rates) not in (1, machines):
        raise UsageError(f"{flag} has {len(rates)} numbers: give one, or one for each of the {machines} --speeds")
    return rates * (machines // len(rates))
