"""The miners' places by their work in the whole run. Ranks and pay, in contrast, follow only their recent work."""

from collections.abc import Sequence

from fedgpt2.validator.ranking.rank import Rank

__all__ = ["by_place"]


def by_place(lines: Sequence[Rank]) -> list[Rank]:
    """Sort the lines of a ranking by their verified tokens since round 1; where these are equal, the rank decides."""
    return sorted(lines, key=lambda line: (-(line.total or 0), line.rank))
