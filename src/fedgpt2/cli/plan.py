"""`fedgpt2 plan`: print the estimated hours of a run for given machines and links."""

import json
from collections.abc import Iterator
from dataclasses import asdict, replace

from fedgpt2.api.forecast import GRADIENTS, Forecast, forecast
from fedgpt2.config import Lora
from fedgpt2.config.forecast import ForecastSettings
from fedgpt2.errors import UsageError
from fedgpt2.reporting.observe.formatting import count, many
from fedgpt2.training.privacy.assumption import least_rows
from fedgpt2.units import volume

_WORTH = 0.9  # a change is advised if it leaves at most this share of the time
_USUAL_RANK = 16


def run(settings: ForecastSettings) -> int:
    """Print the forecast. Raises UsageError."""
    found = forecast(settings)
    if settings.json:
        print(json.dumps(asdict(found)))
    elif settings.data.sites:
        print("\n".join(_site_lines(settings, found, _with_adapters(settings))))
    else:
        print("\n".join(_lines(found, _with_adapters(settings))))
    return 0


def _with_adapters(settings: ForecastSettings) -> Forecast | None:
    """Return the forecast for LoRA in place of fine-tuning all weights; None if that is no choice."""
    if settings.lora.rank:
        return None
    try:
        return forecast(replace(settings, lora=Lora(_USUAL_RANK)))
    except UsageError:  # the other settings have passed, so this model cannot have such adapters
        return None


def _time(hours: float) -> str:
    return f"{hours:.3g} hours" if hours >= 1 else f"{60 * hours:.2g} minutes"


def _memory(found: Forecast) -> str:
    return (
        f"{volume(found.gpu_bytes['host'])} on the host's GPU, and {volume(found.gpu_bytes['miner'])} on each other GPU"
    )


def _main_memory(found: Forecast) -> str:
    host, miner = (volume(found.memory_bytes[each]) for each in ("host", "miner"))
    return f"beside such GPUs, the host needs {host} of main memory, and each other machine {miner}"


def _site_lines(settings: ForecastSettings, found: Forecast, adapted: Forecast | None) -> Iterator[str]:
    yield f"about {_time(found.hours)}; on the pooled files, the fastest machine takes {_time(found.hours_alone)}"
    hostile = settings.terms.most_hostile
    bits = 4 if not settings.is_protected else 8 if hostile is None else 16
    yield (
        f"{count(found.tokens)} tokens take {many(found.rounds, 'round')} of {found.round_seconds:,.1f} seconds, "
        f"in each of which every site sends one gradient in {bits} bits"
    )
    if settings.is_protected:
        yield least_rows(settings.data.sites, settings.privacy.limit, hostile)
    if settings.privacy.is_on and not settings.lora.rank:
        yield "without --lora.rank, sites cannot protect their rows, so each must add --privacy.epsilon off"
    if not settings.sizes:
        yield "this assumes that all sites have equally much data; --sizes takes the size of each"
    if found.hours_with_fast_validator <= _WORTH * found.hours:
        yield f"the host's bandwidth is the bottleneck: {_time(found.hours_with_fast_validator)} with a fast connection"
    yield f"the sites need at least {_memory(found)}"
    yield _main_memory(found)
    if adapted:
        yield _with_lora(adapted)
    yield "This is an estimate from the speeds and the bytes of each round, without the download of a base model."


def _with_lora(adapted: Forecast) -> str:
    return f"with --lora.rank {_USUAL_RANK}: about {_time(adapted.hours)} at these speeds, {_memory(adapted)}"


def _lines(found: Forecast, adapted: Forecast | None) -> Iterator[str]:
    speedup = found.hours_alone / found.hours
    verdict = f"so the group is {speedup:.1f} times as fast" if speedup > 1 else "so train on that one alone"
    yield f"about {_time(found.hours)}; the fastest machine alone takes {_time(found.hours_alone)}, {verdict}"
    algorithm = "synchronous data parallelism" if found.way == GRADIENTS else "Streaming DiLoCo"
    yield f"algorithm: {algorithm} ({found.way})"
    yield (
        f"the group needs about {count(found.group_tokens)} tokens for the loss that one machine has after "
        f"{count(found.tokens)}"
    )
    if found.hours_of_checks:
        yield f"exact checks take {found.hours_of_checks / found.hours:.1%} of that time"
    if found.audit_share:
        yield f"audits keep the validator's device busy for {found.audit_share:.0%} of the time"
    for why in dict.fromkeys(found.left_out.values()):
        places = [str(place) for place, reason in found.left_out.items() if reason == why]
        subject = f"machine {places[0]} gets" if len(places) == 1 else f"machines {', '.join(places)} get"
        yield f"{subject} no orders: {why}"
    if found.hours_with_fast_validator <= _WORTH * found.hours:
        helps = found.hours_with_mirror <= _WORTH * found.hours
        mirror = f", and {_time(found.hours_with_mirror)} with a mirror (--mirror.store)" if helps else ""
        yield (
            f"the validator's bandwidth is the bottleneck: {_time(found.hours_with_fast_validator)} with a fast "
            f"connection{mirror}"
        )
    yield f"a group needs at least {_memory(found)}"
    yield _main_memory(found)
    if speedup <= 1:
        yield "without LoRA, one machine alone needs less memory than a group (docs/gpus.md#training-alone)"
    if adapted:
        yield _with_lora(adapted)
    yield "This is an estimate from scaling laws that were fitted to much smaller models (docs/join.md)."
