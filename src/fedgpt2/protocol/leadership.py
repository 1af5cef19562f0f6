"""Terms: which of a run's validators leads. Each takeover begins a term with a higher number.

Anyone can write a run's id into an order. So a term counts only against the validators that have named its leader as
one of their own: each validator says by whom it can be replaced.
"""

from collections.abc import Mapping
from typing import Annotated

from msgspec import Meta, Struct

MOST_VALIDATORS = 16


class Term(Struct, frozen=True):
    """The term in which a validator leads, and the hotkeys of all validators that may lead its run."""

    number: Annotated[int, Meta(ge=0, le=2**53 - 1)]
    validators: Annotated[tuple[Annotated[str, Meta(max_length=128)], ...], Meta(max_length=MOST_VALIDATORS)]

    def ended_by(self, leader: str, seen: Mapping[str, int]) -> str | None:
        """Return the validator whose term ends this one of `leader`; None if there is none.

        `seen`: the highest term of each validator in this run. Of two that claim the same term, the first seen wins.
        """
        rivals = [
            (number, hotkey)
            for hotkey, number in seen.items()
            if hotkey in self.validators and (number > self.number or (number == self.number and hotkey != leader))
        ]
        return max(rivals)[1] if rivals else None


NO_TERM = Term(0, ())
"""The term of a run's only validator, which nobody can replace."""
