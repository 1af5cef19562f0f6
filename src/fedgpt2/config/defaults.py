"""The defaults that depend on other settings: one table, with the cause of each value.

A setting whose default is `auto(value)` gets its value from the first row that fits, unless the user
has given one. A run stores the values that it got, lists them in choices.txt, and keeps them when it is resumed.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from operator import attrgetter
from typing import TypeVar

from fedgpt2.config.conditions import (
    ALWAYS,
    BY_TOKENS,
    COULD_STREAM,
    EMULATED,
    FIXED_ORDERS,
    FROM_SCRATCH,
    LARGE,
    LORA,
    MOSTLY_EMBEDDING,
    ON_CPU,
    ON_SUBNET,
    ONLY_INVITED,
    PLANNED_ORDERS,
    PROTECTED,
    RECIPE,
    REMOTE,
    REMOTE_SITES,
    REMOTE_STREAMING,
    SCALE,
    SIMULATED,
    STRANGERS,
    TOKENS_GIVEN,
    TUNING,
    UNFOLLOWED,
    UNTUNED,
    equals,
    not_given,
)
from fedgpt2.config.default_rows import Condition, Default, Formula, RunConfig, Value, fill, is_open
from fedgpt2.config.model import PRESETS
from fedgpt2.config.programs import SimulationConfig, ValidatorConfig
from fedgpt2.config.training import CHEAP, EXACT, Optimizer
from fedgpt2.errors import UsageError
from fedgpt2.setting_fields import auto, plain

C = TypeVar("C", bound=RunConfig)

CHECK_BUDGET = 0.1  # share of the host's time for the loss gate and audits
MUONS = ("muon", "muon_whitened")  # the optimizers that a run may choose
PUBLISHED_BATCH = 1 << 19  # tokens per step in the published recipes for GPT-2 small

PROFILES: Mapping[str, Mapping[str, Value]] = {
    "loopback": {},
    "lan": {"codec.gradient": "int4", "codec.update": "int4"},
}
"""For each value of `--codec.profile`, its settings."""

_SMALL = PRESETS["small"]
_LEAST_BATCH = 1 << 12
_PUBLISHED_RATES = {"muon": 3.6e-3, "adamw": 6e-4}  # modded-nanogpt (its first records with Muon), llm.c


def _useful_batch(config: RunConfig) -> int:
    shape = config.model.shape
    size = shape.spec().count("matrix") / _SMALL.spec().count("matrix")
    return max(_LEAST_BATCH, round(2 * PUBLISHED_BATCH * min(1.0, size) / _LEAST_BATCH) * _LEAST_BATCH)


def _by_width(rate: float, config: RunConfig) -> float:
    """Return a learning rate of GPT-2 small for the width of the run's model."""
    return rate * _SMALL.n_embd / config.model.shape.n_embd


def _lora_rate(config: RunConfig) -> float:
    """See Schulman et al., "LoRA Without Regret", 2025, https://thinkingmachines.ai/blog/lora/; it suits any rank."""
    width = config.model.shape.n_embd
    return 1.2e-3 * min(max(width, 192), _SMALL.n_embd) / width


def _lora_muon_rate(config: RunConfig) -> float:
    """Return Muon's rate for adapters. The changes of all layers add up, so a deep model gets smaller steps."""
    by_depth = min(1.0, 6 / config.model.shape.n_layer) ** 0.25
    return float(f"{5 * by_depth * _lora_rate(config):.2g}")


def _warmup(steps: int) -> dict[str, Value | Formula]:
    """Return a warm-up of `steps` half batches. Small batches would need too many rounds, so it also ends by rounds."""

    def tokens(config: RunConfig) -> int:
        return steps * config.optimizer.batch // 2

    return {
        "optimizer.warmup": 2 * steps,
        "optimizer.warmup_tokens": tokens,
    }


def _miners(config: RunConfig) -> int:
    return config.miners if isinstance(config, SimulationConfig) else config.data.max_slots


def _share_of_batch(config: RunConfig) -> int:
    """Return the windows of an order if the miners divide the batch."""
    windows = config.optimizer.batch // (config.data.seq_len or config.model.shape.window)
    return max(1, round(windows / _miners(config)))


def _simulated(key: str, cause: str) -> Default:
    """Return the row for a default of `SimulationConfig`. A group that a program has built keeps that of its class."""
    value = attrgetter(key)
    usual = plain(value(SimulationConfig()))
    unchanged = Condition(lambda config: bool(value(config) == usual))
    return Default({key: usual}, SIMULATED & unchanged, cause)


_FEWER_BYTES = "4-bit values take an eighth of the bytes of fp32"

_NO_PROFILE = equals("codec.profile", "")
_EXACT_WEIGHTS = equals("codec.state", "fp32")
_NO_CODEC = _NO_PROFILE & not_given("codec.gradient", "codec.update") & _EXACT_WEIGHTS
_FREE_WARMUP = not_given("optimizer.warmup", "optimizer.warmup_tokens")
_OWN_OPTIMIZER = Condition(lambda config: is_open(config, "optimizer.name") or config.optimizer.name == "muon_whitened")
_OWN_RATE = not_given("optimizer.lr") & COULD_STREAM & UNFOLLOWED
_NO_FIRST_BATCH = Condition(lambda config: not config.optimizer.first_batch)
_VERIFIED = equals("ranking.rule", "verified")
_ADAMW = equals("optimizer.name", "adamw")
_USUAL_EPS = Condition(lambda config: config.optimizer.eps == Optimizer().eps)
_NOTHING_FOR_ADAMW = not_given("optimizer.lr", "optimizer.beta2") & _USUAL_EPS
_WHITENED = equals("optimizer.name", "muon_whitened")

_LINKS = (  # these rows need no model, so they are known before it is loaded
    Default({"round.streaming": "planned"}, _NO_CODEC, "a remote miner may join at any time"),
    Default(PROFILES["lan"], equals("codec.profile", "lan"), _FEWER_BYTES),
    Default(PROFILES["lan"], EMULATED & _NO_CODEC, _FEWER_BYTES),
    Default({"codec.gradient": "int8"}, PROTECTED & _NO_PROFILE, "the error of four bits would add to the noise"),
    Default({"codec.gradient": "int4"}, REMOTE & _NO_PROFILE, _FEWER_BYTES),
    Default({"codec.update": "int4"}, REMOTE & _NO_PROFILE & _EXACT_WEIGHTS, _FEWER_BYTES),
    Default({"codec.gradient": "int4"}, REMOTE_SITES & _NO_PROFILE, _FEWER_BYTES),
    Default({"codec.update": "int4"}, REMOTE_SITES & _NO_PROFILE & _EXACT_WEIGHTS, _FEWER_BYTES),
    Default({"data.windows": 0}, EMULATED, "each miner's batch size follows its emulated speed"),
)

_EXCHANGES = (  # before all rows that set a warm-up or a learning rate
    Default({"optimizer.decay": "level"}, _OWN_RATE, "one machine then has the schedule of a group, and ends no worse"),
    Default({"optimizer.decay": "cosine"}, ALWAYS, "the usual schedule, whose peak is the learning rate"),
    Default(
        {"optimizer.warmup_exchanges": 2},
        FROM_SCRATCH & _FREE_WARMUP & MOSTLY_EMBEDDING & _OWN_OPTIMIZER,
        "a longer warm-up only delays such a model",
    ),
    Default(
        {"optimizer.warmup_exchanges": 9}, FROM_SCRATCH & _FREE_WARMUP, "copies of a young model drift apart quickly"
    ),
    Default({"optimizer.warmup_exchanges": 0}, ALWAYS, "the model is pretrained, or you have set the warm-up"),
)

_SCALE_MODEL = (  # studies/optimizers.md has the values that were tried
    Default(
        {"optimizer.batch": 4096, "optimizer.name": "muon", "optimizer.lr": 0.04, "optimizer.min_lr_factor": 0.0},
        SCALE,
        "measured best for a run of 3.7M tokens",
    ),
    Default(
        {"optimizer.first_batch": attrgetter("optimizer.batch")},
        SCALE,
        "a constant batch size keeps experiments comparable",
    ),
    Default(
        {"optimizer.warmup": 0, "optimizer.warmup_tokens": 80_000},
        SCALE & _FREE_WARMUP,
        "a warm-up in tokens also suits streaming",
    ),
    Default({"optimizer.warmup": 0}, SCALE, "only the warm-up that you set applies"),
    Default(
        {"run.eval_every": 100, "run.eval_windows": 512}, SCALE, "rare but precise evaluations make runs comparable"
    ),
)

_SIMULATION = (
    Default({"rounds": 0}, SIMULATED & TOKENS_GIVEN, "the token budget ends the run"),
    Default(
        {
            "data.windows": _share_of_batch,
            "data.max_slots": _miners,
        },
        SIMULATED & SCALE,
        "the miners split one global batch and one data set, so their number does not affect training",
    ),
    Default({"gradient.micro_batch": 32}, SIMULATED & SCALE, "smaller micro-batches are mostly overhead"),
    _simulated("data.windows", "simulated miners have no speed from which to choose a batch size"),
    *(_simulated(key, "simulations are short") for key in ("optimizer.warmup", "run.eval_every", "run.eval_windows")),
)

_UNDER_NOISE = (
    Default(
        {"optimizer.name": "sgd", "optimizer.decay": "level", "optimizer.min_lr_factor": 0.0},
        PROTECTED,
        "the noise of successive steps cancels only if they are linear in it",
    ),
    Default({"optimizer.lr": 0.0}, PROTECTED & equals("optimizer.name", "sgd"), "0 lets it follow the sites' rows"),
)

TABLE: Sequence[Default] = (
    *_LINKS,
    *_UNDER_NOISE,
    *_EXCHANGES,
    *_SCALE_MODEL,
    *_SIMULATION,
    Default({"round.streaming": "off"}, ALWAYS, "Streaming DiLoCo would override the codecs that you set"),
    Default(
        {"codec.update": "none"}, ALWAYS, "compressed weight updates help only remote miners, and need weights in fp32"
    ),
    Default({"axons.wait_seconds": 24 * 3600.0}, ONLY_INVITED, "invited people need time to install the program"),
    Default({"axons.wait_seconds": 60.0}, ALWAYS, "listed miners usually start together with the run"),
    # the text
    Default({"privacy.epsilon": "8"}, ALWAYS, "the usual budget; only a typed one asks for a protected run"),
    Default({"data.loss": "assistant"}, ALWAYS, "a model should learn to answer, not to ask"),
    Default({"data.windows": 0, "data.max_pages": 0}, ALWAYS, "0 lets each miner's batch size follow its speed"),
    Default(
        {"data.seq_len": lambda config: min(128, config.model.shape.block_size)},
        TUNING & ON_CPU & PLANNED_ORDERS,
        "long sequences are slow on a CPU; conversations still get the length that they need",
    ),
    Default(
        {"data.seq_len": 0},
        ALWAYS,
        "0 means the model's context length; for plain text at most 1,024, except for GPT-2",
    ),
    Default({"data.trial_share": 0.25}, ON_SUBNET, "the aggregation tolerates this fraction of hostile newcomers"),
    Default({"data.trial_share": 0.0}, ALWAYS, "listed miners keep their slots"),
    # the batch
    Default(
        {"optimizer.first_batch": 1024},
        TUNING & not_given("optimizer.batch"),
        "fine-tuning gains most from many small steps",
    ),
    Default({"optimizer.first_batch": 0}, ALWAYS, "0 means that the batch size starts at half of its maximum"),
    Default(
        {"optimizer.critical_batch": 48_000},
        LARGE & _NO_FIRST_BATCH & not_given("optimizer.batch"),
        "the critical batch size grows with the tokens trained",
    ),
    Default(
        {"optimizer.critical_batch": 8192, "optimizer.batch": 65_536},
        LORA & not_given("optimizer.batch"),
        "LoRA learns less from large batches",
    ),
    Default({"optimizer.critical_batch": 0}, ALWAYS, "the batch size is small, or you have set it"),
    Default(
        {"optimizer.batch": lambda config: min(_useful_batch(config), 1 << 15)},
        TUNING,
        "nanoGPT's batch size for fine-tuning",
    ),
    Default(
        {"optimizer.batch": _useful_batch},
        ALWAYS,
        "twice GPT-2 small's published batch size; larger batches gain little",
    ),
    # the optimizer
    Default({"optimizer.name": "muon"}, LORA & _NOTHING_FOR_ADAMW, "adapters learn from fewer tokens with it"),
    Default({"optimizer.name": "adamw"}, LORA, "the values that you have set are taken to be AdamW's"),
    Default({"optimizer.name": "adamw"}, TUNING, "the best optimizer measured for fine-tuning"),
    Default({"optimizer.name": "muon"}, LARGE, "modded-nanogpt's optimizer"),
    Default({"optimizer.name": "muon"}, FIXED_ORDERS, "muon_whitened is tuned only for automatic batch sizes"),
    Default(
        {"optimizer.name": "muon_whitened"}, ALWAYS, "whitening speeds up the training of a small model's embedding"
    ),
    Default(
        {"optimizer.lr": _lora_muon_rate},
        LORA & equals("optimizer.name", *MUONS),
        "Muon tolerates larger steps of the adapters than AdamW",
    ),
    Default({"optimizer.lr": _lora_rate}, LORA, "LoRA needs ten times the learning rate of full fine-tuning"),
    Default({"optimizer.lr": 2e-5}, UNTUNED, "TRL's learning rate; GPT-2's makes some models diverge"),
    Default({"optimizer.lr": partial(_by_width, 1.2e-4)}, TUNING, "the best learning rate measured for fine-tuning"),
    Default(
        {"optimizer.lr": 0.0},
        RECIPE,
        "0 means the published learning rate, scaled to the model's width and the current batch size",
    ),
    Default({"optimizer.lr": 0.0}, ALWAYS, "0 means a learning rate of 2 / width"),
    Default({"optimizer.momentum": 0.9, "optimizer.beta2": 0.95}, RECIPE & _ADAMW, "llm.c's recipe"),
    Default({"optimizer.momentum": 0.9, "optimizer.beta2": 0.99}, RECIPE & REMOTE_STREAMING, "MuLoCo's recipe"),
    Default({"optimizer.momentum": 0.95, "optimizer.beta2": 0.95}, RECIPE, "modded-nanogpt's recipe"),
    Default({"optimizer.momentum": 0.8, "optimizer.beta2": 0.99}, ALWAYS, "suits small batches"),
    # the schedules
    Default(
        {"optimizer.warmup": 3, "optimizer.warmup_tokens": 0},
        TUNING & _FREE_WARMUP,
        "fine-tuning needs little warm-up",
    ),
    Default(_warmup(700), BY_TOKENS & _FREE_WARMUP & RECIPE & _ADAMW, "llm.c's recipe"),
    Default(_warmup(2), BY_TOKENS & _FREE_WARMUP & _WHITENED, "muon_whitened needs little warm-up"),
    Default(_warmup(10), BY_TOKENS & _FREE_WARMUP, "the warm-up ends by tokens or by rounds, whichever comes first"),
    Default({"optimizer.warmup": 0, "optimizer.warmup_tokens": 0}, BY_TOKENS, "only the warm-up that you set applies"),
    Default({"run.eval_every": 0}, BY_TOKENS, "0 schedules evaluations by the tokens trained"),
    Default(
        {"optimizer.warmup": 10, "optimizer.warmup_tokens": 0, "run.eval_every": 10},
        ALWAYS,
        "with --data.windows and no --tokens, schedules count rounds",
    ),
    Default({"optimizer.min_lr_factor": 0.1}, ALWAYS, "GPT-3's learning rate schedule"),
    Default({"run.eval_windows": 16}, ALWAYS, "enough to show the progress"),
    Default({"checkpoint.every": 0}, ALWAYS, "0 schedules checkpoints by time"),
    # the precision
    Default({"codec.gradient": "bf16"}, LARGE, "miners on GPUs compute in bf16"),
    Default(
        {"codec.state": "bf16"},
        LARGE & FROM_SCRATCH & equals("codec.update", "none"),
        "miners on GPUs compute in bf16",
    ),
    Default({"codec.gradient": "fp32"}, ALWAYS, "bf16 is only for the gradients of large models"),
    Default({"codec.state": "fp32"}, ALWAYS, "compressed updates, fine-tuning and streaming need exact weights"),
    Default({"lora.bits": 16}, ALWAYS, "but an adapter in --model.init keeps its own"),
    Default({"lora.embeddings": "template"}, ALWAYS, "but a model that is tuned for chat knows these tokens already"),
    # the checks and the ranking
    Default({"run.check_budget": CHECK_BUDGET}, ALWAYS, "checking must not take what the friends add"),
    Default({"ranking.rule": "verified"}, ALWAYS, "pay follows the audited tokens"),
    Default({"ranking.audits": 4}, equals("ranking.rule", "off"), "nobody is paid, so not every miner needs an audit"),
    Default({"ranking.audits": attrgetter("data.max_slots")}, ALWAYS, "every miner is audited"),
    Default({"ranking.tokens": 0}, ALWAYS, "0 lets the size of audits follow the miners' batch sizes"),
    Default({"ranking.period": 1000}, ALWAYS, "the more unpaid credit a miner has, the rarer its checks can be"),
    Default({"ranking.memory": 20}, ALWAYS, "enough rounds to tell whether a miner harms the model"),
    Default({"ranking.proof": EXACT}, _VERIFIED, "strangers are paid for what can be checked exactly"),
    Default({"ranking.proof": CHEAP}, ALWAYS, "rare checks need unpaid credit"),
    Default(
        {"ranking.no_log_discount": 0.98},
        _VERIFIED & STRANGERS & not_given("ranking.discount"),
        "the cheapest known imitation of such work needs 2.3 % of the computing",
    ),
    Default({"ranking.no_log_discount": 0.0}, ALWAYS, "`--ranking.discount` then holds for all weaker proofs"),
    Default({"ranking.discount": 0.5}, _VERIFIED & STRANGERS, "no known shortcut then earns more than honest work"),
    Default({"ranking.discount": 0.0}, ALWAYS, "the miners are the operator's own, or invited"),
)


def resolve(config: ValidatorConfig) -> ValidatorConfig:
    """Return `config` with a value for each setting that was left to the run; a second call changes nothing.

    `config.model` must name the model's size. Raises UsageError for an unknown profile.

    Only a sequence length from the table keeps the mark `Auto`, because the data set may need another.
    """
    _check_profile(config)
    filled, _ = fill(config, TABLE)
    resolved = plain(filled)
    if is_open(config, "data.seq_len") and resolved.data.seq_len:
        return replace(resolved, data=replace(resolved.data, seq_len=auto(resolved.data.seq_len)))
    return resolved


def with_profile(config: C) -> C:
    """Return `config` with the defaults of its profile and links. Raises UsageError for an unknown profile."""
    _check_profile(config)
    filled, _ = fill(config, _LINKS)
    return filled


def with_simulation_defaults(config: SimulationConfig) -> SimulationConfig:
    """Return `config` with the defaults that differ from a validator's. Its model must name the size.

    Raises UsageError for an unknown profile.
    """
    filled, _ = fill(with_profile(config), (*_EXCHANGES, *_SCALE_MODEL, *_SIMULATION))
    return filled


def _check_profile(config: RunConfig) -> None:
    profile = config.codec.profile
    if profile and profile not in PROFILES:
        raise UsageError(f"--codec.profile {profile}: no such profile; one of {', '.join(PROFILES)}")


def peak_rate(config: ValidatorConfig, batch: int) -> float:
    """Return the learning rate between warm-up and decay, for a step with `batch` tokens; `config` must be resolved.

    Below the published batch, the published rate falls with the square root of the batch (Malladi et al., "On the SDEs
    and Scaling Rules for Adaptive Gradient Algorithms", 2022, https://arxiv.org/abs/2205.10287).
    """
    if config.optimizer.lr:
        return config.optimizer.lr
    if not RECIPE.holds(config):
        return 2 / config.model.shape.n_embd
    published = _by_width(_PUBLISHED_RATES[config.optimizer.name], config)
    return float(published * min(1.0, batch / PUBLISHED_BATCH) ** 0.5)
