"""The tables of defaults with which runs of released versions began. They are frozen: a resumed run keeps its own."""

from fedgpt2.config.conditions import (
    ALWAYS,
    BELOW_SMALL,
    BY_TOKENS,
    FROM_SCRATCH,
    GRADIENTS,
    LARGE,
    PLACES_SET,
    PLANNED_CODECS,
    PLANNED_ORDERS,
    RECIPE,
    REMOTE,
    TUNING,
    equals,
    not_given,
)
from fedgpt2.config.defaults import TABLE
from fedgpt2.config.table import Condition, Default, Formula, RunConfig, Value

__all__ = ["FIRST", "FOURTH", "SECOND", "THIRD"]


def _row(values: dict[str, Value | Formula], condition: Condition = ALWAYS) -> Default:
    return Default(values, condition, "the run began with it")


def _batch(config: RunConfig) -> int:
    shape = config.model.shape
    size = min(1.0, shape.n_layer * shape.n_embd**2 / (12 * 768**2))
    batch = 4096 * max(1, round(256 * size))
    return min(batch, 32768) if config.model.init else batch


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

THIRD = (_LATER_SETTINGS, *TABLE)  # later versions only added settings; copy a row here before it changes
FOURTH = (_row({"optimizer.batch_stretch": 1.0}), *TABLE)
