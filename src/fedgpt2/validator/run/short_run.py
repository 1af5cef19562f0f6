"""Tell the operator early if a typed length will give a worse model with this group, and which one makes up for it."""

from fedgpt2.config import ValidatorConfig
from fedgpt2.reporting.observe.text import count
from fedgpt2.validator.plan.forecast import length_for_same_loss
from fedgpt2.validator.plan.gradient_orders import Plan

__all__ = ["length_notice", "length_to_advise"]

_WORSE = 1.05  # a run that should be so many times as long gets a notice
_DOUBLED_ROUNDS = 1.6  # times the further tokens that rounds of twice the length cost, by the forecast's law
_AGAIN = 1.25  # and another when the group has come to need so many times the length that the last one has named


def length_to_advise(config: ValidatorConfig, plan: Plan, trained: int, named: float) -> float | None:
    """Return by what factor the run should be lengthened to end at the loss of one machine; None if that is no news.

    `plan`: of the next round.
    `trained`: the tokens so far; only the rest of the run learns less.
    `named`: the factor that was last advised, or 1.
    """
    if not (config.tokens and plan.record.streaming):
        return None
    rest = max(0.0, 1 - trained / config.tokens)
    # The forecast is for steady rounds. Those of joining and probation are about twice as long, which matters the more,
    # the shorter the run is for its group.
    further = (plan.token_factor - 1) * min(plan.token_factor, _DOUBLED_ROUNDS)
    length = length_for_same_loss(1 + rest * further)
    return length if length >= (_AGAIN * named if named > 1 else _WORSE) else None


def length_notice(config: ValidatorConfig, length: float) -> str:
    """Say that the run should be `length` times as long."""

    def flag(factor: float) -> str:
        return (
            f"--epochs {factor * config.epochs:.3g}"
            if config.epochs
            else f"--tokens {count(round(factor * config.tokens))}"
        )

    return (
        f"expect a worse model than one machine gets with {flag(1)}, because this group learns less from each token; "
        f"to make up for that, press Ctrl-C and start again with about {flag(length)}"
    )
