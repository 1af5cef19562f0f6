"""Defaults that depend on the model and on other settings. docs/planning.md has the values and their sources.

A setting whose default is `auto(value)` gets its value here, unless the user has given one. A run keeps the version of
the defaults with which it began: in the first, each setting is the plain `value`; the third added `_tuning`,
trials and planned codecs.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import TypeVar

from fedgpt2.config.model import PRESETS
from fedgpt2.config.profiles import with_profile
from fedgpt2.config.programs import ValidatorConfig
from fedgpt2.config.training import PLANNED, Ranking
from fedgpt2.settings import Auto, Settings, plain
from fedgpt2.types import ModelShape

__all__ = ["DEFAULTS", "MUONS", "PUBLISHED_BATCH", "most_windows", "peak_rate", "resolve"]

DEFAULTS = 3  # version of the defaults; config.json states the one with which a run began
MUONS = ("muon", "muon_whitened")  # the optimizers that a run may choose
PUBLISHED_BATCH = 1 << 19  # tokens per step in the published recipes for GPT-2 small

_TRIAL_SHARE = 0.25  # as many as the aggregation tolerates to be hostile
_LEAST_BATCH = 1 << 12
_TUNING_BATCH = 1 << 15  # for a model that is already trained, as in nanoGPT's config/finetune_shakespeare.py
_TUNING_FIRST_BATCH = 1 << 10
_TUNING_RATE = 1.2e-4  # at the width of GPT-2 small; benchmarks/tuning.py measures it, the first batch and the warm-up
_TUNING_WARMUP = 3  # rounds
_TUNING_WINDOW = 128  # on a CPU, where evaluations and audits of whole contexts would take longer than the training
_FORMER_TUNING_RATE = 1e-5  # of the versions before the third
_SMALL = PRESETS["small"]
_RATES = {"muon": 3.6e-3, "adamw": 6e-4}  # for GPT-2 small: modded-nanogpt (its first records with Muon), llm.c
_MOMENTA = {"muon": 0.95, "adamw": 0.9}
_BETA2 = 0.95
_LATE_MOMENTUM = 0.5  # of small models on planned links; what codecs send late acts as further momentum
_WARMUP = {"muon": 10, "adamw": 700, "muon_whitened": 2}  # in steps of half a full batch

S = TypeVar("S", bound=Settings)


def resolve(config: ValidatorConfig, version: int = DEFAULTS) -> ValidatorConfig:
    """Return `config` with a value for each setting that was left to the run; a second call changes nothing.

    `config.model` must name the model's size. `version`: that of the defaults with which the run began.
    """
    config = with_profile(config)
    if isinstance(config.codec.update, Auto) and config.codec.update == PLANNED:
        chosen = config.codec if version >= 3 else config.codec.finest
        config = replace(config, codec=replace(chosen, update=plain(chosen.update), gradient=plain(chosen.gradient)))
    config = _tuning(config) if config.model.init and version >= 3 else config
    if config.chain.netuid and version >= 3:
        config = replace(config, data=_filled(config.data, {"trial_share": _TRIAL_SHARE}))
    optimizer = replace(config.optimizer, batch=config.optimizer.batch or _useful_batch(config))
    if version < 2:
        return plain(replace(config, optimizer=replace(optimizer, lr=optimizer.lr or _plain_rate(config))))
    config = replace(config, optimizer=optimizer, data=_filled(config.data, {"windows": 0, "max_pages": 0}))
    by_tokens = bool(config.tokens) or not config.data.windows
    config = replace(config, optimizer=_filled(optimizer, _optimizer(config)))
    resolved = replace(
        config,
        optimizer=_filled(config.optimizer, _warmup(config) if by_tokens else {}),
        codec=_filled(config.codec, _codecs(config)),
        run=_filled(config.run, {"eval_every": 0} if by_tokens else {}),
        ranking=_filled(config.ranking, _ranking(config)),
        checkpoint=_filled(config.checkpoint, {"every": 0}),
    )
    return plain(resolved)


def most_windows(config: ValidatorConfig) -> int:
    """Return the number of windows in the largest possible order; `config` must be resolved."""
    tokens = config.optimizer.batch * max(1, config.optimizer.local_steps)
    return config.data.windows or max(1, tokens // (config.data.seq_len or config.model.shape.block_size))


def peak_rate(config: ValidatorConfig, batch: int) -> float:
    """Return the learning rate between warm-up and decay, for a step with `batch` tokens.

    Below the published batch, the published rate falls with the square root of the batch (Malladi et al., "On the SDEs
    and Scaling Rules for Adaptive Gradient Algorithms", 2022, https://arxiv.org/abs/2205.10287).
    """
    if config.optimizer.lr or not _has_recipe(config):
        return config.optimizer.lr or _plain_rate(config)
    published = _RATES[config.optimizer.name] * _SMALL.n_embd / config.model.shape.n_embd
    return float(published * min(1.0, batch / PUBLISHED_BATCH) ** 0.5)


def _is_large(shape: ModelShape) -> bool:
    """Whether a model is at least as wide as GPT-2 small."""
    return shape.n_embd >= _SMALL.n_embd


def _has_recipe(config: ValidatorConfig) -> bool:
    """Whether a published recipe fits: a large model, from random weights, one gradient a round, a known optimizer."""
    optimizer, model = config.optimizer, config.model
    return _is_large(model.shape) and not model.init and not optimizer.local_steps and optimizer.name in _RATES


def _plain_rate(config: ValidatorConfig) -> float:
    return _FORMER_TUNING_RATE if config.model.init else 2 / config.model.shape.n_embd


def _tuning(config: ValidatorConfig) -> ValidatorConfig:
    """Fill in the defaults for a model that is already trained: it learns most from many small steps at first."""
    optimizer, shape = config.optimizer, config.model.shape
    optimizer = replace(optimizer, lr=optimizer.lr or _TUNING_RATE * _SMALL.n_embd / shape.n_embd)
    if optimizer.local_steps:  # the miners choose their optimizer, and the rounds must be long
        return replace(config, optimizer=optimizer)
    planned = isinstance(config.data.windows, Auto) or not config.data.windows
    window = {"seq_len": min(_TUNING_WINDOW, shape.block_size)} if planned and config.device == "cpu" else {}
    batch = {} if optimizer.batch else {"first_batch": _TUNING_FIRST_BATCH}
    warmup = {"warmup": _TUNING_WARMUP} if isinstance(optimizer.warmup_tokens, Auto) else {}
    optimizer = _filled(optimizer, {"name": "adamw", **batch, **warmup})
    return replace(config, optimizer=optimizer, data=_filled(config.data, window))


def _useful_batch(config: ValidatorConfig) -> int:
    """Return the most tokens of a step: twice the published batch for GPT-2 small, fewer for smaller transformers."""
    shape = config.model.shape
    size = shape.n_layer * shape.n_embd**2 / (_SMALL.n_layer * _SMALL.n_embd**2)
    batch = max(_LEAST_BATCH, round(2 * PUBLISHED_BATCH * min(1.0, size) / _LEAST_BATCH) * _LEAST_BATCH)
    return min(batch, _TUNING_BATCH) if config.model.init else batch


def _optimizer(config: ValidatorConfig) -> Mapping[str, object]:
    if _has_recipe(config):
        return {"momentum": _MOMENTA[config.optimizer.name], "beta2": _BETA2}
    other = _is_large(config.model.shape) or config.model.init or config.optimizer.local_steps or config.data.windows
    momentum = {"momentum": _LATE_MOMENTUM} if config.codec.planned else {}
    return {} if other else {"name": "muon_whitened", **momentum}


def _warmup(config: ValidatorConfig) -> Mapping[str, int]:
    """Return the warm-up in tokens, and in rounds: with small batches, the tokens alone would take too many rounds."""
    optimizer = config.optimizer
    if not isinstance(optimizer.warmup, Auto):
        return {}
    if not isinstance(optimizer.warmup_tokens, Auto):
        return {"warmup": 0}
    steps = _WARMUP[optimizer.name if _has_recipe(config) or optimizer.name in MUONS else "muon"]
    return {"warmup": 2 * steps, "warmup_tokens": steps * optimizer.batch // 2 * max(1, optimizer.local_steps)}


def _codecs(config: ValidatorConfig) -> Mapping[str, str]:
    """Return bf16 where it loses nothing: miners on GPUs compute in it, and the optimizer keeps its weights in fp32.

    The small steps of fine-tuning would be lost in weights of bf16, and updates need exact weights to begin with.
    """
    if not _is_large(config.model.shape) or config.optimizer.local_steps:
        return {}
    exact = config.model.init or config.codec.update != "none"
    return {"gradient": "bf16", **({} if exact else {"state": "bf16"})}


def _ranking(config: ValidatorConfig) -> Mapping[str, object]:
    """Return the rule `verified`, with an audit of every miner, unless a setting asks for the rule by places."""
    rule, usual = config.ranking, Ranking()
    places = any(getattr(rule, name) != getattr(usual, name) for name in ("tau", "clean_rounds", "power"))
    verified = not places if isinstance(rule.rule, Auto) else rule.rule == "verified"
    return {"rule": "verified", "audits": config.data.max_slots} if verified else {}


def _filled(group: S, values: Mapping[str, object]) -> S:
    """Return `group` with `values` for those settings that the user has not given."""
    return replace(group, **{name: value for name, value in values.items() if isinstance(getattr(group, name), Auto)})
