"""Say on what the ε of shared noise rests, and how many rows the sites need with and without it."""

from fedgpt2.protocol.sites import Terms
from fedgpt2.training.privacy.accounting import with_dearer_steps
from fedgpt2.training.privacy.hyperparameters import min_rows


def assumption(terms: Terms) -> str:
    """State the three guarantees of sites that share their noise; empty if they do not."""
    if terms.hostile is None or terms.epsilon is None:
        return ""
    alone = with_dearer_steps(terms.epsilon, terms.honest)
    twice = with_dearer_steps(terms.epsilon, 4, parts=2)
    return (
        f"ε = {terms.epsilon:g} holds if {at_most(terms.hostile, len(terms.members))}; "
        f"if all others are, ε = {alone:.1f}; a person who is at two sites has ε = {twice:.1f}"
    )


def at_most(hostile: int, members: int) -> str:
    """Word the assumption itself.

    >>> at_most(1, 4)
    'at most 1 of the 4 members is hostile'
    """
    return f"at most {hostile} of the {members} members {'is' if hostile == 1 else 'are'} hostile"


def least_rows(sites: int, epsilon: float, hostile: int | None) -> str:
    """Say how many units all `sites` need together, with `--terms.hostile` and without it."""
    line = f"all sites together need at least {min_rows(sites, epsilon, hostile):,} records or persons"
    if hostile is not None:
        return f"{line}, and would need {min_rows(sites, epsilon):,} without --terms.hostile"
    return f"{line}, or {min_rows(sites, epsilon, 1):,} with --terms.hostile 1" if sites > 2 else line
