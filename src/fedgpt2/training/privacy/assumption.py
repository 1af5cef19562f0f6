"""Say on what the ε of shared noise rests, and how many rows the sites need with and without it."""

import math

from fedgpt2.protocol.sites import Terms
from fedgpt2.training.privacy.accounting import COUNTED_FROM, cost_of, count_noise, with_dearer_steps
from fedgpt2.training.privacy.hyperparameters import min_rows

_SPARE = 3  # standard deviations, by which the noise may lower a site's count


def assumption(terms: Terms) -> str:
    """State the three guarantees of sites that share their noise; empty if they do not."""
    if terms.hostile is None or terms.epsilon is None:
        return ""
    alone = with_dearer_steps(terms.epsilon, terms.honest)
    twice = with_dearer_steps(terms.epsilon, 4, parts=2)
    return (
        f"ε = {terms.epsilon:g} holds if {at_most(terms.hostile, len(terms.members))}; "
        f"a person who is at two sites then has ε = {twice:.1f}; if all others are hostile, ε = {alone:.1f}"
    )


def at_most(hostile: int, members: int) -> str:
    """Word the assumption itself.

    >>> at_most(1, 4)
    'at most 1 of the 4 members is hostile'
    """
    return f"at most {hostile} of the {members} members {'is' if hostile == 1 else 'are'} hostile"


def least_rows(sites: int, epsilon: float, hostile: int | None) -> str:
    """Say how many units all `sites` need together, with `--terms.hostile` and without it."""
    each = math.ceil((COUNTED_FROM + _SPARE) * count_noise(cost_of(epsilon)))

    def together(hostile: int | None) -> str:
        return f"{max(sites * each, min_rows(sites, epsilon, hostile)):,}"

    line = f"all sites together need at least {together(hostile)} records or persons to train on"
    if hostile is not None:
        line += f" ({together(None)} without --terms.hostile)"
    elif sites > 2:
        line += f" ({together(1)} with --terms.hostile 1)"
    return f"{line}, and each at least {each:,}" if sites > 1 else line
