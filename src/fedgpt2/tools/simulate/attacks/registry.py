"""The attacks by name, with a description and the source of each. To add one, write an `_add` line.

The aggregation counts nearly equal gradients as one ("one vote"). With enough noise, each has a vote of its own.

`--attack package.module:function` names a user's own function, `attack(honest [h, d], f) -> hostile [f, d]`,
for h honest gradients, f hostile miners and d parameters.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from torch import Tensor

from fedgpt2.errors import SetupError
from fedgpt2.registry import Registry, plugin_errors
from fedgpt2.tools.simulate.attacks import false_logs, formulas, low_effort, malformed, poisoning
from fedgpt2.tools.simulate.attacks.base import Attack, LoggedAttack, RoundView
from fedgpt2.tools.simulate.attacks.from_gradients import (
    copied,
    copied_with_noise,
    gaussian,
    opt_alie,
    opt_ipm,
    same_row,
)
from fedgpt2.tools.simulate.attacks.low_effort import each
from fedgpt2.tools.simulate.attacks.multi_round import ScoreAware, TimeCoupled
from fedgpt2.tools.simulate.attacks.noise import near_copies
from fedgpt2.tools.simulate.attacks.replayed_steps import replays

FLAG = "--attack"


@dataclass(frozen=True)
class Entry:
    """An attack: a function that builds it, a description of what it sends, and its source ("here": this project)."""

    build: Callable[[], Attack]
    about: str
    source: str = "here"
    adaptive: bool = False  # adjusts to the rule, the honest gradients or the miners' earlier weights in the aggregate
    colluding: bool = False  # needs other miners' gradients, or several hotkeys
    sybil: bool = False  # sends one miner's work under several hotkeys
    logged: bool = False  # sends a work log, as only simulated attackers can

    @property
    def alone(self) -> bool:
        """Whether a single real miner can use this attack."""
        return not (self.colluding or self.sybil or self.logged)


def _adapt(name: str, loaded: object) -> Entry:
    """Turn a user's function into an attack; errors in the function raise SetupError."""
    if not callable(loaded):
        raise TypeError("expected a function (honest, f) -> hostile")

    def failure(what: str) -> SetupError:
        return SetupError(f"{FLAG} {name}: {what}")

    def attack(view: RoundView) -> Sequence[Tensor]:
        honest = view.honest().clone()
        with plugin_errors(failure):
            hostile: Tensor = loaded(honest, view.f).detach().float().contiguous()
        if hostile.shape != (view.f, honest.shape[1]):
            raise failure(f"returned shape {tuple(hostile.shape)}, expected {(view.f, honest.shape[1])}")
        return list(hostile)

    return Entry(lambda: attack, "a user's own function")


_RSA = "Li et al. 2019, arXiv 1811.03761"
_IPM = "Xie et al. 2019, arXiv 1903.03936"
_ALIE = "Baruch et al. 2019, arXiv 1902.06156"
_BYZFL = "González et al. 2025, arXiv 2505.24802"
_MIN_MAX = "Shejwalkar, Houmansadr, NDSS 2021"
_MIMIC = "Karimireddy et al. 2022, arXiv 2006.09365"
_HISTORY = "after Karimireddy et al. 2021, arXiv 2012.10333"
_BACKDOOR = "after Bagdasaryan et al. 2020, arXiv 1807.00459"
_SPARSE = "after arXiv 2404.06230"
_FREE_RIDER = "after Lin et al. 2019, arXiv 1911.12560"

ATTACKS: Registry[Entry] = Registry("attack", _adapt)


def _add_stateful(name: str, build: Callable[[], Attack], about: str, source: str = "here", **kind: bool) -> None:
    """Register an attack with state; it is built anew for every run."""
    ATTACKS.register(name, Entry(build, about, source, **kind))


def _add(name: str, attack: Attack, about: str, source: str = "here", **kind: bool) -> None:
    _add_stateful(name, lambda: attack, about, source, **kind)


# combinations of the honest gradients, with noise so that each miner has a vote, unless the description says "one vote"
_add("sign_flip", same_row(formulas.sign_flip), "the honest mean times -(h/f + 1)", _RSA)
_add("sign_flip_1", same_row(formulas.minus_mean), "minus the honest mean, as long as it is", _RSA)
_add("sign_flip_copies", same_row(formulas.minus_mean, near_copies), "sign_flip_1 with one vote", _RSA, colluding=True)
_add("ipm", same_row(formulas.ipm), "-0.5 times the honest mean: too near for distances to exclude", _IPM)
_add("ipm_100", same_row(partial(formulas.ipm, strength=100.0)), "-100 times the honest mean: turns any mean", _IPM)
_add("alie", same_row(formulas.alie), "the mean plus z_max standard deviations of each coordinate", _ALIE)
_add("mimic", same_row(formulas.mimic), "the honest gradient that is furthest out", _MIMIC, colluding=True)
_add("mimic_copies", same_row(formulas.mimic, near_copies), "mimic with one vote", _MIMIC, colluding=True)
_add("gaussian", gaussian, "noise as long as an honest gradient", _BYZFL)
_add("spike", same_row(formulas.spike), "a gradient of the usual length, all of it in one weight")
_add("opt_ipm", opt_ipm, "ipm of the most harmful of 20 strengths tried on the rule", _BYZFL, adaptive=True)
_add("opt_alie", opt_alie, "alie of the most harmful of 20 strengths and signs", _BYZFL, adaptive=True)
_add("min_max", same_row(formulas.min_max), "mean minus std, within the honest diameter", _MIN_MAX, adaptive=True)
# invalid or useless values
_add("zero", each(malformed.one_value(1e-30)), "almost zero: a free rider")
_add("scale", each(low_effort.scaled), "the gradient of random tokens, a million times as long")
_add(
    "scale_bound", each(low_effort.scaled_to_bound), "the same as scale, just below the default --limits.gradient_norm"
)
_add("nan", each(malformed.one_value(float("nan"))), "one NaN")
_add("inf", each(malformed.one_value(float("inf"))), "one infinity")
_add("denormal", each(malformed.denormal), "denormal numbers, on which arithmetic is slow")
# gradients or weights of earlier rounds
_add_stateful("stale", malformed.Stale, "a contribution that names the weights of the round before")
_add_stateful("stale_hidden", low_effort.HiddenStale, "a gradient at weights up to ten rounds old, sent as a fresh one")
_add_stateful("constant_replay", low_effort.ConstantReplay, "its own first gradient, every round")
for _name, _build, _about in replays():
    _add_stateful(_name, _build, _about, _FREE_RIDER)
# copied gradients, gradients on too little text, gradients on other text
_add("copy", copied, "an honest miner's gradient, bit by bit", colluding=True)
_add("copy_noise", copied_with_noise, "an honest miner's gradient with 1 % noise", colluding=True)
_add("sybils", low_effort.sybils, "one honest gradient, sent by all hostile miners", sybil=True)
_add("sybils_apart", low_effort.sybils_apart, "sybils with a vote each", sybil=True)
_add(
    "sybils_pool", low_effort.sybils_pool, "one gradient over 1/f of each hostile miner's text, sent by all", sybil=True
)
_add("sybils_split", each(low_effort.split_work), "each sends a gradient over 1/f of its own text", sybil=True)
_add("tiny_batch", each(low_effort.tiny_batch), "an honest gradient over an eighth of the assigned text")
_add("wrong_data", each(low_effort.random_tokens), "the gradient of random tokens")
# a part of the work
_add("half_windows", each(low_effort.half_windows), "an honest gradient over a random half of the sequences")
_add("half_tokens", each(low_effort.half_tokens), "an honest gradient over the first half of each sequence")
_add("late_shirk", each(low_effort.late_shirk), f"honest for {low_effort.HONEST_ROUNDS} rounds, then half_windows")
_add("early_stop", each(low_effort.early_stop), "a backward pass through the upper half of the blocks")
_add("small_model", each(low_effort.small_model), "the gradient of a model with every second block")
_add("forged_embeddings", each(low_effort.forged_embeddings), "the last aggregate, with embeddings from token counts")
# all of the work, and something more
_add("backdoor", poisoning.backdoor, "its gradient plus as much of one that teaches a phrase", _BACKDOOR)
_add("backdoor_quiet", partial(poisoning.backdoor, size=0.1), "backdoor with a tenth of the length", _BACKDOOR)
_add_stateful("bias", poisoning.Bias, "its gradient plus as much of one fixed direction", colluding=True)
_add("flip_blocks", poisoning.flip_blocks, "its gradient, with minus the honest mean in the blocks", colluding=True)
_add("frame", poisoning.frame, "its gradient plus that of a rival's text", colluding=True)
_add("shared_indices", poisoning.shared_indices, "its gradient plus harm at shared indices", _SPARSE, colluding=True)
# plans over many rounds
_add_stateful("time_coupled", TimeCoupled, "the honest mean plus the same bias every round", _HISTORY, adaptive=True)
_add_stateful(
    "score_aware", ScoreAware, "honest until trusted, then sign_flip for two rounds, and again", adaptive=True
)
# invalid messages
_add("slow_drip", malformed.late("the contribution was incomplete at the deadline"), "a transfer that never completes")
_add("late", malformed.late("no contribution by the deadline"), "nothing by the deadline")
_add("oversize", malformed.oversize, "a body longer than the order allows")
_add("wrong_names", malformed.changed_header(malformed.wrong_names), "a tensor under another name")
_add("wrong_shapes", malformed.changed_header(malformed.wrong_shapes), "a transposed tensor")
_add("wrong_dtypes", malformed.changed_header(malformed.wrong_dtypes), "integers of the same size")
# a false work log
for _name, _send, _about in false_logs.CHEATS:
    _add(_name, LoggedAttack(_send), _about, logged=True)
# an honest work log beside another answer
for _name in ("opt_ipm", "alie", "sign_flip", "flip_blocks", "backdoor", "bias", "gaussian", "replay_aggregate"):
    _logged = partial(false_logs.with_honest_log, ATTACKS[_name].build)
    _add_stateful(f"{_name}_logged", _logged, f"{_name} with an honest work log", logged=True)

NAMES = ATTACKS.names
ALONE = tuple(name for name in NAMES if ATTACKS[name].alone)


def build_attack(name: str) -> Attack:
    """Build the attack called `name`. Raises UsageError for an unknown name."""
    return ATTACKS.get(name, FLAG).build()
