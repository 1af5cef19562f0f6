"""Settings of differential privacy: how much the rows of a site may give away."""

import math
from dataclasses import dataclass

from fedgpt2.config.data import OFF
from fedgpt2.errors import UsageError
from fedgpt2.setting_fields import Settings, auto, setting

DELTA = 1e-5
EPSILON_RANGE = (0.01, 400.0)  # within which the accountant is exact
TURN_OFF = "if all sites trust each other with their text, let each of them add --privacy.epsilon off"


@dataclass(frozen=True)
class Privacy(Settings):
    """Differential privacy for the rows of sites."""

    epsilon: str = setting(
        auto("8"),
        "privacy budget of a site's data set over all runs; off: the host can read the rows",
        note="With δ = 1e-5. The host's value is also that of the run, and implies `--data.sites 1`. See privacy.md.",
        numeric=True,
    )
    name: str = setting(
        "",
        "name of a site's data set, to which its budget belongs; empty: the one that its file has",
        note="A new file gives its own name. `fedgpt2 data budgets` lists the names.",
    )
    same_as: tuple[str, ...] = setting((), "earlier data sets with the same data, whose spending this one inherits")
    apart_from: tuple[str, ...] = setting((), "earlier data sets with other data, although they may share some text")

    def __post_init__(self) -> None:
        """Raise UsageError unless `epsilon` is off or a number in its range."""
        super().__post_init__()
        least, most = EPSILON_RANGE
        try:
            is_valid = not self.is_on or least <= float(self.epsilon) <= most
        except ValueError:
            is_valid = False
        if not is_valid:
            raise UsageError(f"--privacy.epsilon {self.epsilon}: a number from {least:g} to {most:g}, or {OFF}")

    @property
    def is_on(self) -> bool:
        """Whether the rows are protected."""
        return self.epsilon != OFF

    @property
    def limit(self) -> float:
        """`epsilon` as a number; infinite if it is off."""
        return float(self.epsilon) if self.is_on else math.inf
