"""The factor by which a loss is multiplied in fp16, so that small gradients do not become 0.

Micikevicius et al., "Mixed Precision Training", 2018, https://arxiv.org/abs/1710.03740, section 3.2. A trainer skips
the step if a gradient overflows. A miner owes the gradient of all its text, so it computes that again with a smaller
factor, and at last in fp32. A repetition takes time of an order, so the factor falls fast and rises seldom.
"""

from dataclasses import dataclass

_FACTORS = (2.0**15, 2.0**12, 2.0**9)  # of a micro-batch's mean loss
_PATIENCE = 200  # gradients without overflow after which the next larger factor is tried


class ScaleOverflowError(ArithmeticError):
    """A gradient in fp16 is not finite."""


@dataclass
class LossScale:
    """The factor for one model."""

    _level: int = 0  # index in `_FACTORS`; after the last comes fp32
    _finite: int = 0  # gradients since the last change

    @property
    def factor(self) -> float | None:
        """What a micro-batch's mean loss is multiplied by; None: fp16 overflows with each, so compute in fp32."""
        return _FACTORS[self._level] if self._level < len(_FACTORS) else None

    def overflowed(self) -> None:
        """Take the next smaller factor."""
        self._level += 1
        self._finite = 0

    def succeeded(self) -> None:
        """Count a finite gradient."""
        self._finite += 1
        if self._level and self._finite >= _PATIENCE:
            self._level -= 1
            self._finite = 0
