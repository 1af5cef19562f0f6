"""Tell the operator early how long a run must be for this group to get the model of one machine."""

from fedgpt2.config import ValidatorConfig
from fedgpt2.reporting.observe.formatting import count
from fedgpt2.validator.plan.forecast import length_for_same_loss

_WORSE = 1.05  # a run that should be so many times as long gets a notice
_DOUBLED_ROUNDS = 1.6  # times the further tokens that rounds of twice the length cost, by the forecast's law
_AGAIN = 1.25  # and another when the group has come to need so many times the length that the last one has named


def needed_length(config: ValidatorConfig, token_factor: float, trained: int) -> float:
    """Return the factor on a run's length with which it ends at the loss of one machine; 1 if it has no length.

    `token_factor`: see `Plan`. `trained`: the tokens so far; only the rest of the run learns less.
    """
    rest = max(0.0, 1 - trained / config.tokens) if config.tokens else 0.0
    # The forecast is for steady rounds. Those of joining and probation are about twice as long, which matters the more,
    # the shorter the run is for its group.
    further = (token_factor - 1) * min(token_factor, _DOUBLED_ROUNDS)
    return length_for_same_loss(1 + rest * further)


def is_news(length: float, announced: float) -> bool:
    """Whether to name a factor on the run's length, after `announced` has been named, or is 1."""
    return length >= (_AGAIN * announced if announced > 1 else _WORSE)


def length_notice(config: ValidatorConfig, length: float, *, is_taken: bool) -> str:
    """Say that the run should be `length` times as long. `is_taken`: whether it has been made so."""

    def flag(factor: float) -> str:
        return (
            f"--epochs {factor * config.epochs:.3g}"
            if config.epochs
            else f"--tokens {count(round(factor * config.tokens))}"
        )

    if is_taken:
        return (
            f"this group learns less from each token, so for the model that one machine gets with {flag(1)}, "
            f"it trains on about {count(round(length * config.tokens))} tokens"
        )
    return (
        f"expect a worse model than one machine gets with {flag(1)}, because this group learns less from each token; "
        f"to make up for that, press Ctrl-C and start again with about {flag(length)}"
    )
