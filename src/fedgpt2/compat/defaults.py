"""The tables of defaults with which runs of released versions began. They are frozen: a resumed run keeps its own."""

from fedgpt2.config.conditions import (
    ALWAYS,
    BELOW_SMALL,
    BY_TOKENS,
    COULD_STREAM,
    FIXED_ORDERS,
    FROM_SCRATCH,
    GRADIENTS,
    LARGE,
    LOCAL_STEPS,
    LORA,
    MOSTLY_EMBEDDING,
    NO_STREAMING,
    ON_CPU,
    ON_SUBNET,
    ONLY_INVITED,
    PLACES_SET,
    PLANNED_CODECS,
    PLANNED_ORDERS,
    RECIPE,
    REMOTE,
    REMOTE_STREAMING,
    SCALE,
    TUNING,
    UNFOLLOWED,
    UNTUNED,
    equals,
    not_given,
)
from fedgpt2.config.table import Condition, Default, Formula, RunConfig, Value, is_open

__all__ = ["EIGHTH", "FIFTH", "FIRST", "FOURTH", "SECOND", "SEVENTH", "SIXTH", "THIRD"]


def _row(values: dict[str, Value | Formula], condition: Condition = ALWAYS) -> Default:
    return Default(values, condition, "the run began with it")


def _batch(config: RunConfig) -> int:
    shape = config.model.shape
    size = min(1.0, shape.n_layer * shape.n_embd**2 / (12 * 768**2))
    batch = 4096 * max(1, round(256 * size))
    return min(batch, 32768) if config.model.init else batch


def _batch_by_matrices(config: RunConfig) -> int:
    """Return 2**20 tokens, scaled down for a model whose matrices have fewer parameters than GPT-2 small's."""
    size = min(1.0, config.model.shape.spec().count("matrix") / (12 * 12 * 768**2))
    return 4096 * max(1, round(256 * size))


def _warmup(steps: int) -> dict[str, Value | Formula]:
    def tokens(config: RunConfig) -> int:
        return steps * config.optimizer.batch // 2 * max(1, config.optimizer.local_steps)

    return {"optimizer.warmup": 2 * steps, "optimizer.warmup_tokens": Formula(f"{steps} half batches", tokens)}


_LAN = REMOTE & equals("codec.profile", "")
_FREE_WARMUP = BY_TOKENS & not_given("optimizer.warmup", "optimizer.warmup_tokens")
_SMALL_AND_PLANNED = BELOW_SMALL & FROM_SCRATCH & GRADIENTS & PLANNED_ORDERS
_ADAMW = equals("optimizer.name", "adamw")

_LATER_SETTINGS = _row({"round.streaming": "off", "optimizer.critical_batch": 0, "optimizer.batch_stretch": 1.0})

_SHARED = (
    _LATER_SETTINGS,
    _row({"codec.gradient": "int4", "codec.update": "int4"}, equals("codec.profile", "lan")),
    _row({"codec.gradient": "top128", "codec.update": "top512"}, equals("codec.profile", "wan")),
    _row({"optimizer.local_steps": 6, "data.windows": 48}, equals("codec.profile", "wan")),
    _row({"codec.gradient": "int4"}, _LAN),
    _row({"codec.update": "int4"}, _LAN & equals("codec.state", "fp32")),
    _row({"codec.update": "none", "optimizer.local_steps": 0}),
    _row({"optimizer.batch": Formula("by layers * width²", _batch), "optimizer.first_batch": 0}),
    _row({"optimizer.lr": 1e-5}, TUNING),
    _row({"data.seq_len": 0, "data.trial_share": 0.0, "ranking.tokens": 0}),
)
_PLAIN = (
    _row({"data.windows": 8, "data.max_pages": 8, "codec.state": "fp32", "codec.gradient": "fp32"}),
    _row({"optimizer.name": "muon", "optimizer.momentum": 0.8, "optimizer.beta2": 0.99}),
    _row({"optimizer.warmup": 10, "optimizer.warmup_tokens": 0, "run.eval_every": 10, "checkpoint.every": 1}),
    _row({"ranking.rule": "contribution", "ranking.audits": 4}),
)

FIRST = (
    *_SHARED,
    _row({"optimizer.lr": Formula("2 / width", lambda config: 2 / config.model.shape.n_embd)}),
    *_PLAIN,
)

SECOND = (
    *_SHARED,
    _row({"data.windows": 0, "data.max_pages": 0, "checkpoint.every": 0}),
    _row({"optimizer.name": "muon_whitened"}, _SMALL_AND_PLANNED),
    _row({"optimizer.name": "muon"}),
    _row({"optimizer.momentum": 0.5}, _SMALL_AND_PLANNED & PLANNED_CODECS),
    _row({"optimizer.momentum": 0.9}, RECIPE & _ADAMW),
    _row({"optimizer.momentum": 0.95, "optimizer.beta2": 0.95}, RECIPE),
    _row(_warmup(700), _FREE_WARMUP & RECIPE & _ADAMW),
    _row(_warmup(2), _FREE_WARMUP & equals("optimizer.name", "muon_whitened")),
    _row(_warmup(10), _FREE_WARMUP),
    _row({"optimizer.warmup": 0, "run.eval_every": 0}, BY_TOKENS),
    _row({"codec.gradient": "bf16"}, LARGE & GRADIENTS),
    _row({"codec.state": "bf16"}, LARGE & FROM_SCRATCH & GRADIENTS & equals("codec.update", "none")),
    _row({"ranking.rule": "contribution"}, PLACES_SET),
    _row({"ranking.rule": "verified"}),
    _row({"ranking.audits": Formula("all", lambda config: config.data.max_slots)}, equals("ranking.rule", "verified")),
    *_PLAIN,
)

_EXACT_WEIGHTS = equals("codec.state", "fp32")
_NO_CODEC = equals("codec.profile", "") & not_given("codec.gradient", "codec.update") & _EXACT_WEIGHTS
_NO_WARMUP = not_given("optimizer.warmup", "optimizer.warmup_tokens")
_FREE_BATCH = not_given("optimizer.batch")
_GROWING_BATCH = LARGE & _FREE_BATCH & Condition("no first batch", lambda config: not config.optimizer.first_batch)
_TUNING_BATCH = Formula("at most 32,768", lambda config: min(_batch_by_matrices(config), 32768))
_TUNING_LENGTH = Formula("at most 128", lambda config: min(128, config.model.shape.block_size))
_TUNING_RATE = Formula("by width", lambda config: 1.2e-4 * 768 / config.model.shape.n_embd)
_LORA_RATE = Formula("by width", lambda config: min(1.2e-3, 1.2e-3 * 768 / config.model.shape.n_embd))

FIFTH = (  # version 0.3.0
    # the links
    _row({"round.streaming": "planned"}, _NO_CODEC),
    _row({"codec.gradient": "int4", "codec.update": "int4"}, equals("codec.profile", "lan")),
    _row({"codec.gradient": "top128", "codec.update": "top512"}, equals("codec.profile", "wan")),
    _row({"optimizer.local_steps": 6, "data.windows": 48}, equals("codec.profile", "wan")),
    _row({"codec.gradient": "planned", "codec.update": "planned"}, REMOTE & PLANNED_ORDERS & _NO_CODEC & GRADIENTS),
    _row({"codec.gradient": "int4"}, _LAN),
    _row({"codec.update": "int4"}, _LAN & _EXACT_WEIGHTS),
    _row({"round.streaming": "off", "codec.update": "none", "optimizer.local_steps": 0}),
    _row({"axons.wait_seconds": 24 * 3600.0}, ONLY_INVITED),
    _row({"axons.wait_seconds": 60.0}),
    # the preset `scale`
    _row({"optimizer.batch": 4096, "optimizer.name": "muon", "optimizer.lr": 0.04}, SCALE),
    _row({"optimizer.first_batch": Formula("the batch", lambda config: config.optimizer.batch)}, SCALE),
    _row({"optimizer.warmup_tokens": 80_000}, SCALE & _NO_WARMUP),
    _row({"optimizer.warmup": 0, "optimizer.min_lr_factor": 0.0}, SCALE),
    _row({"run.eval_every": 100, "run.eval_windows": 512}, SCALE),
    # the data
    _row({"data.loss": "assistant", "data.windows": 0, "data.max_pages": 0}),
    _row({"data.seq_len": _TUNING_LENGTH}, TUNING & ON_CPU & PLANNED_ORDERS & GRADIENTS),
    _row({"data.trial_share": 0.25}, ON_SUBNET),
    _row({"data.seq_len": 0, "data.trial_share": 0.0}),
    # the batch
    _row({"optimizer.first_batch": 1024}, TUNING & GRADIENTS & _FREE_BATCH),
    _row({"optimizer.first_batch": 0}),
    _row({"optimizer.batch_stretch": 4.0}, _GROWING_BATCH & not_given("optimizer.critical_batch")),
    _row({"optimizer.critical_batch": 48_000}, _GROWING_BATCH),
    _row({"optimizer.critical_batch": 8192, "optimizer.batch": 65_536}, LORA & GRADIENTS & _FREE_BATCH),
    _row({"optimizer.batch_stretch": 1.0, "optimizer.critical_batch": 0}),
    _row({"optimizer.batch": _TUNING_BATCH}, TUNING),
    _row({"optimizer.batch": Formula("by the size of the matrices", _batch_by_matrices)}),
    # the optimizer
    _row({"optimizer.name": "muon"}, LOCAL_STEPS),
    _row({"optimizer.name": "adamw"}, TUNING),
    _row({"optimizer.name": "muon"}, LARGE),
    _row({"optimizer.name": "muon"}, FIXED_ORDERS),
    _row({"optimizer.name": "muon_whitened"}),
    _row({"optimizer.lr": _LORA_RATE}, LORA),
    _row({"optimizer.lr": _TUNING_RATE}, TUNING),
    _row({"optimizer.lr": 0.0}),
    _row({"optimizer.momentum": 0.9}, RECIPE & _ADAMW),
    _row({"optimizer.momentum": 0.95, "optimizer.beta2": 0.95}, RECIPE),
    _row({"optimizer.momentum": 0.5}, _SMALL_AND_PLANNED & PLANNED_CODECS & NO_STREAMING),
    _row({"optimizer.momentum": 0.8, "optimizer.beta2": 0.99}),
    # the schedules
    _row({"optimizer.warmup": 3, "optimizer.warmup_tokens": 0}, TUNING & GRADIENTS & _NO_WARMUP),
    _row(_warmup(700), _FREE_WARMUP & RECIPE & _ADAMW),
    _row(_warmup(2), _FREE_WARMUP & equals("optimizer.name", "muon_whitened")),
    _row(_warmup(10), _FREE_WARMUP),
    _row({"optimizer.warmup": 0, "run.eval_every": 0}, BY_TOKENS),
    _row({"optimizer.warmup": 10, "optimizer.warmup_tokens": 0, "run.eval_every": 10}),
    _row({"optimizer.min_lr_factor": 0.1, "run.eval_windows": 16, "checkpoint.every": 0}),
    # the precision
    _row({"codec.gradient": "bf16"}, LARGE & GRADIENTS),
    _row({"codec.state": "bf16"}, LARGE & FROM_SCRATCH & GRADIENTS & equals("codec.update", "none")),
    _row({"codec.gradient": "fp32", "codec.state": "fp32"}),
    # the ranking
    _row({"ranking.rule": "contribution"}, PLACES_SET),
    _row({"ranking.rule": "verified"}),
    _row({"ranking.audits": 4}, equals("ranking.rule", "contribution", "off")),
    _row({"ranking.audits": Formula("all", lambda config: config.data.max_slots), "ranking.tokens": 0}),
)

# Versions 4 and 5 of the table only added settings. The first row turns these off.
THIRD = (_LATER_SETTINGS, *FIFTH)
FOURTH = (_row({"optimizer.batch_stretch": 1.0}), *FIFTH)


def _narrow_lora_rate(config: RunConfig) -> float:
    width = config.model.shape.n_embd
    return 1.2e-3 * min(max(width, 192), 768) / width


_NARROW_LORA_RATE = _row({"optimizer.lr": Formula("by width", _narrow_lora_rate)}, LORA)

# Version 0.4.0 differs from 0.3.0 by these rows. Its momenta depend on the optimizer, and so follow the rows for that.
_OPTIMIZER = next(index for index, row in enumerate(FIFTH) if row.values == {"optimizer.momentum": 0.9})

SIXTH = (
    _row({"optimizer.warmup_exchanges": 9}, FROM_SCRATCH & _NO_WARMUP),
    _row({"optimizer.warmup_exchanges": 0, "optimizer.outer_step": "tapered", "run.check_budget": 0.1}),
    _row({"lora.embeddings": "template"}),
    _NARROW_LORA_RATE,
    *FIFTH[:_OPTIMIZER],
    _row({"optimizer.momentum": 0.9, "optimizer.beta2": 0.95}, RECIPE & _ADAMW),
    _row({"optimizer.momentum": 0.9, "optimizer.beta2": 0.99}, RECIPE & REMOTE_STREAMING),
    *FIFTH[_OPTIMIZER:],
)

_BY_PERIODS = Condition("pay has periods", lambda config: config.ranking.period > 0)

# Version 0.5.0 plans no codecs, and adds these rows. Its decay depends on the rows for the links, and so follows them.
_UNPLANNED = tuple(row for row in SIXTH if row.values.get("codec.gradient") != "planned")
_LINKS_END = next(index for index, row in enumerate(FIFTH) if row.values.get("round.streaming") == "off")

SEVENTH = (
    *(row for row in FIFTH[:_LINKS_END] if row in _UNPLANNED),
    _row({"optimizer.decay": "level"}, not_given("optimizer.lr") & COULD_STREAM & UNFOLLOWED),
    _row({"optimizer.decay": "cosine", "lora.bits": 16}),
    _NARROW_LORA_RATE,
    _row({"optimizer.lr": 2e-5}, UNTUNED),
    *_UNPLANNED,
    _row({"ranking.period": 1000}, not_given("ranking.memory") & equals("ranking.rule", "verified")),
    _row({"ranking.period": 0, "ranking.memory": 20}),
    _row({"ranking.proof": "exact"}, _BY_PERIODS),
    _row({"ranking.discount": 0.5}, _BY_PERIODS & ON_SUBNET),
    _row({"ranking.proof": "cheap", "ranking.discount": 0.0}),
)


def _lora_muon_rate(config: RunConfig) -> float:
    by_depth = min(1.0, 6 / config.model.shape.n_layer) ** 0.25
    return float(f"{5 * by_depth * _narrow_lora_rate(config):.2g}")


_OWN_OPTIMIZER = Condition(
    "no other optimizer is set",
    lambda config: is_open(config, "optimizer.name") or config.optimizer.name == "muon_whitened",
)
_USUAL_EPS = Condition("the usual epsilon", lambda config: config.optimizer.eps == 1e-8)
_ANY_MUON = equals("optimizer.name", "muon", "muon_whitened")

# Version 0.6.0 adds these rows. The first four precede those for the rates, and the last one those for the discount.
_RATES = SEVENTH.index(_NARROW_LORA_RATE)
_DISCOUNT = next(index for index, row in enumerate(SEVENTH) if "ranking.discount" in row.values)

EIGHTH = (
    *SEVENTH[:_RATES],
    _row({"optimizer.warmup_exchanges": 2}, FROM_SCRATCH & _NO_WARMUP & MOSTLY_EMBEDDING & _OWN_OPTIMIZER),
    _row({"optimizer.name": "muon"}, LORA & not_given("optimizer.lr", "optimizer.beta2") & _USUAL_EPS),
    _row({"optimizer.name": "adamw"}, LORA & GRADIENTS),
    _row({"optimizer.lr": Formula("by width and depth", _lora_muon_rate)}, LORA & GRADIENTS & _ANY_MUON),
    *SEVENTH[_RATES:_DISCOUNT],
    _row({"ranking.no_log_discount": 0.98}, _BY_PERIODS & ON_SUBNET & not_given("ranking.discount")),
    *SEVENTH[_DISCOUNT:],
)
