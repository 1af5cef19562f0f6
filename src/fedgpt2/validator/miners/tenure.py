"""A validator's right to lead its run."""

from collections.abc import Callable
from dataclasses import dataclass

from fedgpt2.protocol.leadership import NO_TERM, Term


@dataclass(frozen=True)
class Tenure:
    """The term in which a validator leads.

    `valid` tells whether the term still lasts. `give_way` gets a problem that another validator may not have, and ends
    the term if one can take over.
    """

    term: Term
    valid: Callable[[], bool]
    give_way: Callable[[str], None]


ALONE = Tenure(NO_TERM, lambda: True, lambda _why: None)
"""The tenure of a run's only validator."""
