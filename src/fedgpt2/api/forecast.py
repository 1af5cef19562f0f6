"""Estimate, before a run, how long a group of machines would take, by the laws with which a validator plans."""

import os
import tempfile
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from statistics import fmean
from typing import Any

from fedgpt2.api.automatic_export import exported_init
from fedgpt2.api.forecasting.check_costs import audited_tokens, exact_check_seconds
from fedgpt2.api.forecasting.site_rounds import PlannedSite, SiteRounds
from fedgpt2.api.settings import from_python, warn
from fedgpt2.config import Codec, Data, Emulation, Model, Privacy, Ranking, ReversePort, Round, ValidatorConfig
from fedgpt2.config import Run as RunSettings
from fedgpt2.config.data import OFF
from fedgpt2.config.defaults import CHECK_BUDGET, resolve
from fedgpt2.config.forecast import ForecastSettings, ValidatorLink
from fedgpt2.config.site_restrictions import with_sites
from fedgpt2.config.site_terms import SiteTerms
from fedgpt2.config.training import EXACT, positive_numbers
from fedgpt2.errors import UsageError
from fedgpt2.model.pretrained.initial_model import sized
from fedgpt2.protocol.messages import ROUNDED_CODEC
from fedgpt2.setting_fields import Auto
from fedgpt2.training.algorithms import algorithm_of
from fedgpt2.training.privacy.hyperparameters import USUAL_STEPS
from fedgpt2.types import Hotkey
from fedgpt2.validator.audit.budget import gate_tokens
from fedgpt2.validator.audit.friend_checks import mean_check_share
from fedgpt2.validator.machine_requirements import host_needs
from fedgpt2.validator.plan.best_group import best_group, why_not, without_stragglers
from fedgpt2.validator.plan.forecast import Candidate, Forecaster, Machine, Run, shared_link
from fedgpt2.validator.plan.lineup import Lineup
from fedgpt2.validator.plan.link_speed import ROUND_TRIPS
from fedgpt2.validator.plan.quorum import is_safe
from fedgpt2.validator.plan.run_sizes import body_bytes, run_of
from fedgpt2.validator.plan.schedule import evaluation_tokens
from fedgpt2.validator.ranking.table import check_ranking, checks_exactly
from fedgpt2.validator.ranking.verified.account import PROBATION
from fedgpt2.validator.sites.estimates import with_pooled_data
from fedgpt2.validator.startup import fit_to_data, open_text
from fedgpt2.validator.step.device_needs import Memories, card_miner_needs, largest_way

GRADIENTS = "a gradient a round"  # `Forecast.way` of a run that does not stream
_PASSES = 8
_MIN_GPU_FLOPS = 1e12  # a second
_CPU_STEP_TOKENS = 160.0  # They take as long as an optimizer step of `nano` on one core.
_START_SECONDS = 20.0  # from a command to its first step, on one core
_FRIEND_CHECKS = mean_check_share(CHECK_BUDGET)
_HOST = Hotkey("1")
_CHECKED = 0.25  # share of an order that a check of its work log recomputes: two parts of eight


@dataclass(frozen=True)
class Forecast:
    """Estimated hours until the loss that one machine has after `tokens`."""

    hours: float
    hours_alone: float  # of the fastest machine
    hours_with_mirror: float
    hours_with_fast_validator: float  # if its link had no limit
    gpu_bytes: dict[str, int]  # at least, of the "host" and of a "miner"
    memory_bytes: dict[str, int]  # of their main memory, beside such GPUs
    tokens: int
    group_tokens: int  # that the group needs for the same loss: its `--tokens`
    way: str  # of training
    left_out: dict[int, str]  # place in `speeds`, from 1 -> why that machine would get no orders
    round_seconds: float = 0.0
    hours_of_checks: float = 0.0  # the part of `hours` that exact checks take
    audit_share: float = 0.0  # of the validator's time, for the work logs of remote strangers
    rounds: int = 0  # of a run with sites; its `hours_alone` are those on the pooled files


def forecast(
    config: ForecastSettings | str | os.PathLike[str] | None = None,
    **settings: Any,  # noqa: ANN401  (each has the type of its setting)
) -> Forecast:
    """Estimate the hours and the memory of a run, as `fedgpt2 plan` does."""
    given = from_python(ForecastSettings(), config, settings)
    speeds = _checked_speeds(given)
    if given.data.sites:
        return _of_sites(given, speeds)
    validator = ValidatorConfig(model=planned_model(given), codec=Codec(profile="lan"))
    validator = with_data(replace(validator, tokens=given.tokens, data=given.data, optimizer=given.optimizer), given)
    resolved = resolve(validator)
    run = run_of(resolved, given.validator.pause)
    is_cpu = _is_cpu(speeds[0], resolved)
    on_host = resolved
    if is_cpu:  # it fine-tunes on shorter sequences, so a small batch can be shared
        on_host = resolve(replace(validator, device="cpu"))
        run = replace(run, seq_len=on_host.data.seq_len or run.seq_len)
    weights = body_bytes(resolved.model.shape, ROUNDED_CODEC, "state")
    has_base = bool(resolved.model.shape.spec().frozen)
    step_tokens = _step_tokens(given, resolved, is_cpu=is_cpu)
    choice = _choice(run, given, speeds, given.validator)
    mirrored = _choice(run, given, speeds, replace(given.validator, mirror=True))
    unlimited = _choice(run, given, speeds, ValidatorLink(0.0, 0.0))

    def of_checks(chosen: Lineup) -> float:
        if given.ranking.proof != EXACT:
            return 0.0
        return exact_check_seconds(run, chosen, resolved.ranking.period, has_base=has_base) / 3600

    def hours_alone(speed: float) -> float:
        training = run.tokens * (1 + step_tokens / run.batch) / speed
        return (_fixed_seconds(on_host, speed) + training) / 3600

    def hours_of(chosen: Lineup) -> float:
        if len(chosen.machines) == 1:  # `train` then works as a plain loop, without the validator's pause
            return hours_alone(speeds[0])
        distrust = _strangers_seconds(run, chosen) if given.ranking.proof == EXACT else 0.0
        training = _group_seconds(chosen, weights, step_tokens) + distrust
        return (_fixed_seconds(on_host, speeds[0]) + training) / 3600 + of_checks(chosen)

    needs = _group_needs(resolved, given)
    return Forecast(
        hours=hours_of(choice),
        hours_of_checks=of_checks(choice),
        hours_alone=hours_alone(max(speeds)),
        hours_with_mirror=hours_of(mirrored),
        hours_with_fast_validator=hours_of(unlimited),
        tokens=run.tokens,
        gpu_bytes={name: each.gpu for name, each in needs.items()},
        memory_bytes={name: each.main for name, each in needs.items()},
        group_tokens=round(run.tokens * choice.estimate.token_factor),
        way=str(choice.estimate.exchange or GRADIENTS),
        left_out={int(place): why for place, why in choice.left_out.items()},
        round_seconds=choice.estimate.period,
        audit_share=min(1.0, _audit_load(run, choice)) if given.ranking.proof == EXACT else 0.0,
    )


def _checked_speeds(given: ForecastSettings) -> list[float]:
    """Return the tokens a second of each machine. Raises UsageError for wrong settings."""
    speeds = positive_numbers("--speeds", given.speeds)
    if not speeds:
        raise UsageError("--speeds is missing: give each machine's tokens per second, such as --speeds 110000 55000")
    if sites := given.data.sites:
        if len(speeds) not in (1, sites):
            raise UsageError(f"--speeds has {len(speeds)} numbers: give one, or one for each of --data.sites {sites}")
        speeds *= sites // len(speeds)
    elif given.sizes:
        raise UsageError("--sizes are those of the sites' data; add --data.sites, or leave --sizes out")
    if given.local > len(speeds):
        raise UsageError(f"--local {given.local}: --speeds has only {len(speeds)}; give one speed for each miner")
    check_ranking(Ranking(proof=given.ranking.proof))
    if given.round.streaming not in ("planned", "on", "off"):
        raise UsageError(f"--round.streaming {given.round.streaming}: not one of planned, on, off")
    return speeds


def _of_sites(given: ForecastSettings, speeds: list[float]) -> Forecast:
    """Return the forecast of a run with sites. All of them work, and they send gradients."""
    sizes = _each("--sizes", given.sizes or ("1",), len(speeds))
    shares = [size / sum(sizes) for size in sizes]
    resolved = _site_settings(given, speeds[0], shares[0])
    run = run_of(resolved, given.validator.pause)
    step_tokens = _step_tokens(given, resolved, is_cpu=_is_cpu(speeds[0], resolved))
    rounds = SiteRounds.of(resolved, run, step_tokens / speeds[0])

    def sites_behind(link: ValidatorLink) -> list[PlannedSite]:
        return list(map(PlannedSite, _machines(given, speeds, link), shares))

    def hours_of(sites: list[PlannedSite]) -> float:
        return (_fixed_seconds(resolved, speeds[0]) + rounds.handing_seconds(sites) + rounds.seconds(sites)) / 3600

    sites = sites_behind(given.validator)
    alone = _fixed_seconds(resolved, max(speeds)) + (run.tokens + rounds.count * step_tokens) / max(speeds)
    needs = {"host": host_needs(resolved), "miner": card_miner_needs(resolved, algorithm_of(resolved))}
    return Forecast(
        hours=hours_of(sites),
        hours_alone=alone / 3600,
        hours_with_mirror=hours_of(sites),  # sites use none
        hours_with_fast_validator=hours_of(sites_behind(ValidatorLink(0.0, 0.0))),
        gpu_bytes={name: each.gpu for name, each in needs.items()},
        memory_bytes={name: each.main for name, each in needs.items()},
        tokens=run.tokens,
        group_tokens=run.tokens,
        way=GRADIENTS,
        left_out={},
        round_seconds=rounds.seconds(sites) / rounds.count,
        rounds=rounds.count,
    )


def _site_settings(given: ForecastSettings, hosts_speed: float, hosts_share: float) -> ValidatorConfig:
    """Return the resolved settings of a run with sites, whose host has `hosts_share` of the data. Raises UsageError."""
    if given.validator.mirror:
        raise UsageError("--validator.mirror does not work with --data.sites, which use no mirror; leave it out")
    if given.epochs and given.data.source == Data().source:
        raise UsageError("--epochs needs the first site's data: name it with --data.source, or give --tokens instead")
    typed = ValidatorConfig(
        model=planned_model(given),
        tokens=given.tokens,
        data=given.data,
        optimizer=given.optimizer,
        round=Round(streaming=given.round.streaming),
        validator=ReversePort(invite=True),
        privacy=given.privacy if given.is_protected else Privacy(OFF),
        terms=SiteTerms(hostile=given.terms.hostile),
    )
    typed = with_sites(typed)
    if _is_cpu(hosts_speed, typed):
        typed = replace(typed, device="cpu")
    if not _reads_data(given):
        return resolve(replace(typed, rounds=USUAL_STEPS if given.is_protected else 0))
    with tempfile.TemporaryDirectory() as empty:
        typed = replace(
            typed, epochs=given.epochs if given.is_protected else _epochs(given), run=RunSettings(dir=empty)
        )
        return with_pooled_data(resolve(typed), typed, hosts_share)


def _step_tokens(given: ForecastSettings, config: ValidatorConfig, *, is_cpu: bool) -> float:
    """Return the number of tokens that take as long as an optimizer step."""
    if not isinstance(given.step_tokens, Auto):
        return given.step_tokens
    if config.model.shape.spec().frozen:  # a step on adapters takes next to no time
        return 0.0
    return _CPU_STEP_TOKENS if is_cpu else given.step_tokens


def _is_cpu(speed: float, config: ValidatorConfig) -> bool:
    """Whether a machine that trains so many tokens a second is slower than any GPU."""
    shape = config.model.shape
    return shape.spec().flops(shape.window) * speed < _MIN_GPU_FLOPS


def _fixed_seconds(config: ValidatorConfig, speed: float) -> float:
    """Return the time in which nobody trains: a host of this `speed` starts, and evaluates at both ends of the run."""
    return _START_SECONDS + 2 * evaluation_tokens(config, config.run.eval_windows) / speed


def _group_seconds(choice: Lineup, weights: int, step_tokens: float) -> float:
    """Return the time of all rounds, with steps, checks, the friends' start and their first `weights` bytes."""
    estimate = choice.estimate
    machines = choice.machines.values()
    steps = estimate.seconds / estimate.period * estimate.steps
    stepping = steps * step_tokens / fmean(each.speed for each in machines)
    download = weights * max(each.down for each in machines)
    hosts_share = choice.machines[_HOST].speed / sum(each.speed for each in machines)
    starting = _START_SECONDS * (1 - hosts_share)  # they start on the host's invitation, and it trains meanwhile
    return starting + download + estimate.seconds + stepping


def _strangers_seconds(run: Run, choice: Lineup) -> float:
    """Return how much longer a run takes if the host checks the others as strangers, and not as friends.

    It then uses its whole budget, or more if the audits need that, and checks every round of their probation. Once the
    audits fill its device, the rounds wait for them.
    """
    estimate = choice.estimate
    host_speed = choice.machines[_HOST].speed
    speed = sum(each.speed for each in choice.machines.values())
    checked = gate_tokens(RunSettings().score_windows, run.seq_len) + _CHECKED * estimate.period * (speed - host_speed)
    probation = min(PROBATION, estimate.seconds / estimate.period) * checked / host_speed
    load = max(CHECK_BUDGET, _audit_load(run, choice))
    lost = (min(1.0, load) - _FRIEND_CHECKS) * host_speed / speed
    return probation + estimate.seconds * max(lost, load - 1)


def _audit_load(run: Run, choice: Lineup) -> float:
    """Return the validator's time for the usual audits of all other machines, as a multiple of the rounds' time."""
    estimate = choice.estimate
    speeds = {hotkey: each.speed for hotkey, each in choice.machines.items()}
    computing = estimate.period if estimate.exchange else run.batch / sum(speeds.values())
    host_speed = speeds.pop(_HOST)
    tokens = sum(audited_tokens(run, computing * speed, estimate) for speed in speeds.values())
    return tokens / host_speed / estimate.period


def _machines(given: ForecastSettings, speeds: list[float], validator: ValidatorLink, seated: int = 0) -> list[Machine]:
    """Return the first `seated` machines, or all, with their links while they share that of the `validator`."""
    downs = _each("--down", given.down, len(speeds))
    ups = _each("--up", given.up, len(speeds))
    shared = Emulation(
        validator_down=downs[0] if isinstance(validator.down, Auto) else validator.down,
        validator_up=ups[0] if isinstance(validator.up, Auto) else validator.up,
        mirror=validator.mirror,
    )
    seated = seated or len(speeds)
    machines = [Machine(speed) for speed in speeds[: min(given.local, seated)]]
    for index in range(given.local, seated):
        link = replace(shared, down=downs[index], up=ups[index])
        seconds_down, seconds_up = shared_link(link, seated - given.local)
        machines.append(Machine(speeds[index], seconds_down, seconds_up, ROUND_TRIPS * given.delay / 1000))
    return machines


def _candidates(given: ForecastSettings, speeds: list[float], validator: ValidatorLink) -> dict[Hotkey, Candidate]:
    """Return the machines that have a slot, each by its place in `speeds`."""
    seated = min(len(speeds), given.data.max_slots)
    machines = _machines(given, speeds, validator, seated)
    candidates = {_HOST: Candidate(Machine(speeds[0] * (1 - _FRIEND_CHECKS)), is_local=True, is_host=True)}
    for index in range(1, seated):
        candidate = Candidate(machines[index], is_local=True)
        if index >= given.local:
            candidate = Candidate(machines[index], sharers=seated - given.local)
        candidates[Hotkey(str(index + 1))] = candidate
    return candidates


def _choice(run: Run, given: ForecastSettings, speeds: list[float], validator: ValidatorLink) -> Lineup:
    candidates = _candidates(given, speeds, validator)
    remote = [*candidates][given.local :]
    safe = partial(is_safe, own=[_HOST], n_miners=len(candidates))
    forecaster = Forecaster(run, candidates, run.tokens, given.round.streaming)
    for _ in range(_PASSES):  # the group needs more tokens, and a longer run needs fewer more
        group = best_group(forecaster, remote, safe)
        tokens = round(run.tokens * forecaster.estimate(group).token_factor)
        forecaster = replace(forecaster, run=replace(run, tokens=tokens), left=tokens)
    group = without_stragglers(forecaster, best_group(forecaster, remote, safe), remote, safe)
    left_out = {hotkey: why_not(forecaster, hotkey, group) for hotkey in candidates if hotkey not in group}
    for place in range(len(candidates) + 1, len(speeds) + 1):
        left_out[Hotkey(str(place))] = f"all {len(candidates)} slots are taken; --data.max_slots sets their number"
    if len(group) == 1:  # `train` then never streams
        forecaster = replace(forecaster, streaming="off")
    return Lineup(forecaster.estimate(group), forecaster.machines(group), left_out=left_out)


def _each(flag: str, words: tuple[str, ...], machines: int) -> list[float]:
    rates = positive_numbers(flag, words)
    if len(rates) not in (1, machines):
        raise UsageError(f"{flag} has {len(rates)} numbers: give one, or one for each of the {machines} --speeds")
    return rates * (machines // len(rates))


def planned_model(given: ForecastSettings) -> Model:
    """Return the model with its sizes and adapters, without downloading weights. Raises UsageError. Blocking."""
    init = given.model.init
    if init and not (given.tokens or _reads_data(given)):
        raise UsageError("--model.init needs a length: add --data.source and --epochs, or --tokens")
    return sized(exported_init(Model(given.model.preset, init), warn), given.lora)


def with_data(typed: ValidatorConfig, given: ForecastSettings) -> ValidatorConfig:
    """Give unresolved settings the length and the batches that `train` has on the data set, if one is named.

    Blocking. Raises UsageError or CorpusError.
    """
    if not _reads_data(given):
        return typed
    with tempfile.TemporaryDirectory() as empty:  # the machines need not be this one, so no device is asked
        usual = resolve(replace(typed, epochs=_epochs(given), device="cpu", run=RunSettings(dir=empty)))
        with closing(open_text(usual)) as corpus:
            config = fit_to_data(usual, typed, corpus)
    optimizer = replace(typed.optimizer, first_batch=config.optimizer.first_batch)
    if config.optimizer.critical_batch != usual.optimizer.critical_batch:
        optimizer = replace(optimizer, critical_batch=config.optimizer.critical_batch)
    manifest = corpus.manifest
    data = replace(typed.data, seq_len=manifest.seq_len, longest=manifest.longest) if manifest.packed else typed.data
    return replace(typed, tokens=config.tokens, optimizer=optimizer, data=data)


def _epochs(given: ForecastSettings) -> float:
    return given.epochs or (0.0 if given.tokens else 1.0)


def _reads_data(given: ForecastSettings) -> bool:
    return bool(given.epochs) or given.data.source != Data().source


def _group_needs(run: ValidatorConfig, given: ForecastSettings) -> dict[str, Memories]:
    """Return the least memory of the "host" of a resolved run, and of each other "miner"."""
    with_friends = replace(
        run,
        validator=ReversePort(invite=True),
        round=replace(run.round, streaming=given.round.streaming),
        ranking=replace(run.ranking, proof=given.ranking.proof),
    )
    miner = card_miner_needs(run, largest_way(with_friends), shows_states=checks_exactly(with_friends.ranking))
    return {"host": host_needs(with_friends), "miner": miner}
