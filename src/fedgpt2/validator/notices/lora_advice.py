"""Tell the user what adapters would save, where fine-tuning does not fit or other machines cannot help."""

from collections.abc import Callable
from dataclasses import replace

from msgspec import structs

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.model import preset_of
from fedgpt2.types import Adapters
from fedgpt2.units import volume
from fedgpt2.validator.step.device_needs import (
    miner_bytes,
)

_USUAL = Adapters(rank=16)


def memory_advice(config: ValidatorConfig, needs: Callable[[ValidatorConfig], int]) -> str:
    """Return a clause for the end of a refusal, or nothing. `needs` estimates the bytes for resolved settings."""
    adapters = config.model.shape.lora
    if adapters and adapters.bits != 4:
        quantised = _adapted(config, structs.replace(adapters, bits=4))
        return f"; a new run with --lora.bits 4 needs {volume(needs(quantised))}"
    if not _could_adapt(config):
        return ""
    adapted = _adapted(config, _USUAL)
    quantised = _adapted(config, structs.replace(_USUAL, bits=4))
    return (
        f"; a new run with --lora.rank {_USUAL.rank} trains {_share(adapted):.1%} as many parameters and needs "
        f"{volume(needs(adapted))}, or {volume(needs(quantised))} with --lora.bits 4"
    )


def link_advice(config: ValidatorConfig) -> str | None:
    """Return a notice for a run that leaves miners out; None if adapters are no choice for it."""
    if not _could_adapt(config):
        return None
    adapted = _adapted(config, _USUAL)
    return (
        f"a new run with --lora.rank {_USUAL.rank} exchanges {_share(adapted):.1%} of the bytes, so slower links can "
        f"help, and needs {volume(miner_bytes(adapted, 1))} on a miner's GPU; `fedgpt2 plan` estimates its hours"
    )


def _could_adapt(config: ValidatorConfig) -> bool:
    shape = config.model.shape
    return bool(config.model.init) and not shape.lora and shape.n_embd > _USUAL.rank


def _adapted(config: ValidatorConfig, adapters: Adapters) -> ValidatorConfig:
    preset = preset_of(structs.replace(config.model.shape, lora=adapters))
    return replace(config, model=replace(config.model, preset=preset))


def _share(adapted: ValidatorConfig) -> float:
    spec = adapted.model.shape.spec()
    return spec.parameters / spec.frozen_parameters
