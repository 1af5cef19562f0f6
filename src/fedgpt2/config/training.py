"""Settings of a round: time limits, gradients, encodings, aggregation, optimizer and ranking."""

import math
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass

from fedgpt2.errors import UsageError
from fedgpt2.setting_fields import Settings, auto, setting

NO_UPDATES = "none"  # in place of a codec for updates: miners get the complete weights in every round
EXACT = "exact"  # `Ranking.proof`: a streaming miner commits to its own weights, and shows them when it is checked
CHEAP = "cheap"  # it is checked at the broadcast weights, and compared with the other miners


@dataclass(frozen=True)
class Round(Settings):
    """Timing of a round."""

    deadline: float = setting(
        600.0,
        "seconds that miners have to deliver their gradients, transfers included",
        common=True,
        note="A round may end earlier.",
        least=0.1,
    )
    quorum: float = setting(
        1.0,
        "stop waiting when this fraction of the miners has delivered its gradients",
        note="The round waits longer if the aggregation rule needs more gradients.",
        least=0,
        most=1,
    )
    min_miners: int = setting(1, "number of connected miners needed to start a round", least=1)
    overlap: bool = setting(
        True,
        "rank, evaluate and save while the miners compute the next round",
        note="The weights are the same either way.",
    )
    streaming: str = setting(
        auto("planned"),
        "use Streaming DiLoCo: planned (when it is estimated to be faster), on or off",
        note="See architecture.md.",
    )


@dataclass(frozen=True)
class Emulation(Settings):
    """The speed and the link of simulated miners. Their times are calculated; nobody waits."""

    speed: float = setting(
        0.0,
        "tokens per second of each emulated miner; enables automatic batch sizes and streaming",
        note="`--data.windows` and codecs that you give stay as they are.",
        least=0,
    )
    down: float = setting(0.0, "each miner's download bandwidth in Mbit/s; 0: no limit", least=0)
    up: float = setting(0.0, "each miner's upload bandwidth in Mbit/s; 0: no limit", least=0)
    delay: float = setting(0.0, "round-trip time in ms", least=0)
    pause: float = setting(0.5, "seconds that the validator needs between two rounds", least=0)
    speeds: tuple[str, ...] = setting((), "factors of --emulate.speed for the miners in turn, such as 1 1 2 4")
    validator_down: float = setting(0.0, "validator's download bandwidth in Mbit/s; 0: no limit", least=0)
    validator_up: float = setting(0.0, "validator's upload bandwidth in Mbit/s; 0: no limit", least=0)
    mirror: bool = setting(False, "the validator uploads the weights once, to a mirror")
    host: bool = setting(False, "the first miner is the operator's own, on the validator's machine")
    step_tokens: float = setting(
        0.0, "cost of a miner's optimizer step, as the number of tokens that take equally long", least=0
    )
    scale: float = setting(
        1.0,
        "emulate the timing of a run with this many times the parameters and tokens",
        least=1,
    )

    def speeds_of(self, miners: int) -> list[float]:
        """Return the tokens a second of so many miners. Raises UsageError."""
        factors = positive_numbers("--emulate.speeds", self.speeds) or [1.0]
        return [self.speed * factors[i % len(factors)] for i in range(miners)]


def positive_numbers(flag: str, words: Sequence[str]) -> list[float]:
    """Return the values of a setting that lists numbers. Raises UsageError unless all are finite and above 0."""
    try:
        numbers = [float(word) for word in words]
    except ValueError:
        numbers = [math.nan]
    if not all(0 < number < math.inf for number in numbers):
        raise UsageError(f"{flag} {' '.join(map(str, words))}: give numbers above 0, separated by spaces")
    return numbers


@dataclass(frozen=True)
class Gradient(Settings):
    """How a miner computes its gradient."""

    strategy: str = setting("exact", "how to compute the gradient: exact (autograd) or plugin")
    plugin: str = setting(
        "",
        "package.module:function that computes the gradient if the strategy is plugin",
        note="Example: `examples/plugin_gradient.py`.",
    )
    micro_batch: int = setting(
        auto(8),
        "micro-batch size: maximum number of sequences per forward and backward pass",
        least=1,
        note="Unless you set it, the fast step of a GPU takes more where memory allows.",
    )
    precision: str = setting("auto", "bf16, fp16 (on a GPU), fp32, or auto: the fastest that is exact enough")
    compile: str = setting(
        "auto", "CUDA graphs and torch.compile, if a trial agrees with eager mode: on, off or auto: on CUDA"
    )
    log: str = setting(
        "auto",
        "send a work log, which proves the work: on, off, or auto: if the strategy is exact",
        note="Only exact gradients pass its checks. See pay.md.",
    )


@dataclass(frozen=True)
class Codec(Settings):
    """How weights and gradients are encoded when they are sent."""

    profile: str = setting(
        "",
        "compression preset: loopback or lan; empty: 4-bit values for remote miners",
        common=True,
        note="`lan` sends gradients and weight changes in 4 bits, and `loopback` does not compress them. Either turns "
        "streaming off.",
    )
    state: str = setting(
        auto("fp32"),
        "encoding of the weights sent to miners: fp32, bf16 or int8",
    )
    update: str = setting(
        auto(NO_UPDATES),
        "encoding of weight changes: none, int8 or int4",
        note="`none` sends the complete weights; the others need `--codec.state fp32`.",
    )
    gradient: str = setting(
        auto("fp32"),
        "encoding of gradients: fp32, bf16, int8 or int4",
    )

    @property
    def sends_updates(self) -> bool:
        """Whether miners get the changes of the weights."""
        return self.update != NO_UPDATES


@dataclass(frozen=True)
class Optimizer(Settings):
    """The validator's optimizer."""

    name: str = setting(
        auto("muon"),
        "optimizer: muon, muon_whitened, adamw, sgd, or package.module:object",
    )
    lr: float = setting(
        auto(0.0),
        "peak learning rate; auto: chosen from the model's width, the batch size and --model.init",
        common=True,
        note="See fine-tune.md.",
        least=0,
    )
    min_lr_factor: float = setting(auto(0.1), "learning rate after the decay, as a fraction of `lr`", least=0)
    warmup: int = setting(
        auto(10),
        "rounds of linear warm-up",
        note="It ends earlier if `--optimizer.warmup_tokens` are reached.",
        least=0,
    )
    horizon: int = setting(0, "last round of the decay; 0: the end of the run; without one, no decay", least=0)
    momentum: float = setting(
        auto(0.8),
        "momentum; for adamw, the decay rate of the first moment",
        least=0,
        most=0.9999,
    )
    beta2: float = setting(
        auto(0.99),
        "decay rate of Adam's second moment",
        least=0,
        most=0.999999,
    )
    eps: float = setting(1e-8, "Adam's epsilon", least=0)
    weight_decay: float = setting(0.1, "decoupled weight decay, applied to matrices only", least=0)
    clip: float = setting(1.0, "norm to which the combined gradient is clipped; 0: no clipping", least=0)
    warmup_tokens: int = setting(auto(0), "tokens of linear warm-up", least=0, suffixes=True)
    batch: int = setting(
        0,
        "maximum global batch size, in tokens per optimizer step; 0: chosen from the model's size",
        note="It is no limit if `--data.windows` is set.",
        least=0,
        suffixes=True,
    )
    first_batch: int = setting(
        auto(0),
        "maximum global batch size of the first step, in tokens; 0: half of --optimizer.batch",
        least=0,
        suffixes=True,
    )
    critical_batch: int = setting(
        auto(0),
        "batch size limit in tokens for the first 20M tokens, growing afterwards; 0: none",
        least=0,
        suffixes=True,
    )
    warmup_exchanges: int = setting(
        auto(0),
        "under Streaming DiLoCo, the warm-up lasts at least until each weight is exchanged so often",
        note="It takes at most a quarter of `--tokens`.",
        least=0,
    )
    decay: str = setting(
        auto("cosine"),
        "shape of the learning rate's decay: level or cosine",
        note="`level` holds the rate for half of the run, and then lowers it in a line. See fine-tune.md.",
    )


@dataclass(frozen=True)
class Aggregation(Settings):
    """How the gradients that passed all checks are combined into one."""

    rule: str = setting(
        "default",
        "aggregation rule: default, mean, one in studies/aggregation.md, or package.module:object",
        common=True,
        note="`default` is the mean of the clipped gradients, weighted by verified tokens. Under `mean`, one hostile "
        "miner controls the result.",
    )
    gate: bool = setting(True, "reduce or skip a step that would raise the loss on held-out data")
    tolerance: float = setting(0.05, "loss increase that --aggregation.gate allows, in nats per token", least=0)


@dataclass(frozen=True)
class Ranking(Settings):
    """How miners are ranked and paid. The record of each round contains these settings."""

    rule: str = setting(
        auto("verified"),
        "pay rule: verified (audited tokens), off, or package.module:object",
    )
    tokens: int = setting(
        auto(0), "tokens that the validator recomputes per round for audits; auto: from the batch sizes", least=0
    )
    audits: int = setting(auto(4), "miners audited per round; auto: all, or 4 under the rule off", least=0)
    memory: int = setting(
        auto(20),
        "number of recent rounds by which a miner is judged",
        note="See pay.md.",
        least=1,
    )
    _: KW_ONLY
    period: int = setting(
        auto(1000),
        "rounds of a pay period, unless a subnet's epochs set it",
        note="See pay.md.",
        least=1,
    )
    proof: str = setting(
        auto(CHEAP),
        "check of streaming miners: exact (at their own weights) or cheap (at the broadcast ones)",
        note="`train` uses `cheap` unless you set it. See pay.md.",
    )
    discount: float = setting(
        auto(0.0),
        "fraction of the credit that work with a weaker proof loses",
        note="See pay.md.",
        least=0,
        most=1,
    )
    no_log_discount: float = setting(
        auto(0.0),
        "fraction of the credit that work without a log loses, if above --ranking.discount",
        note="See pay.md.",
        least=0,
        most=1,
    )

    def discount_for(self, *, has_log: bool) -> float:
        """Return the fraction of its credit that work with a weaker proof loses."""
        return self.discount if has_log else max(self.discount, self.no_log_discount)
