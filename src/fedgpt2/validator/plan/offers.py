"""What the planner is told about codecs: the orders that audits allow in each, and the bytes that each would move."""

from collections.abc import Mapping
from dataclasses import dataclass

__all__ = ["Bound", "Offer"]

Bound = Mapping[str, int]  # codec of the answer -> most tokens of the order; the finest codec first


@dataclass(frozen=True)
class Offer:
    """The bytes that a miner would move with each codec that the planner may choose, the finest codec first."""

    answers: Mapping[str, int]
    updates: Mapping[str, int]  # without updates, the only entry is for the complete weights
    weights: int  # complete, for a newcomer
    ahead: bool  # whether it can compute ahead
