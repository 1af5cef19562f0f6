"""A name of version 0.5, whose validators cancelled their open exact checks at a restart."""

__all__ = ["OVERDUE"]

OVERDUE = 64  # rounds after its draw from which such a check counted as missing instead
