"""Format counts, durations, losses and short lists for screens."""

from collections.abc import Sequence

_MOST_AWAITED = 3  # miners that are named; further ones are counted


def count(number: int) -> str:
    """Format a large number with few digits: `7.3M`."""
    for limit, unit in ((1_000_000_000, "G"), (1_000_000, "M"), (1_000, "k")):
        if number >= limit:
            return f"{number / limit:.1f}{unit}"
    return str(number)


def many(number: int, what: str) -> str:
    """Format a number with its noun: `1 round`, `2 rounds`."""
    return f"{number} {what}{'s'[: number != 1]}"


def some_of(miners: Sequence[str]) -> str:
    """List the first few `miners`: `a, b, c and 5 more`."""
    more = len(miners) - _MOST_AWAITED
    return ", ".join(miners[:_MOST_AWAITED]) + (f" and {more} more" if more > 0 else "")


def duration(seconds: float) -> str:
    """Format seconds as `1:04` or `2:01:04`."""
    minutes, rest = divmod(int(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"


def loss(value: float | None) -> str:
    """Format a loss (nats per token); a dash if none was measured."""
    return "-" if value is None else f"{value:.3f}"
