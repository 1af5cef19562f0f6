"""When the weights are rounded between two updates, so that new miners can get them in half the bytes."""

from itertools import pairwise

from fedgpt2.protocol.messages import ROUNDED_CODEC, BlobRef, Order
from fedgpt2.training import codec

__all__ = ["may_round", "rounding_update"]


def may_round(ref: BlobRef) -> bool:
    """Whether `ref` is an update after which the weights may be rounded to `ROUNDED_CODEC`."""
    return ref.base is not None and codec.traits(ref.codec).rounds_weights


def rounding_update(order: Order) -> BlobRef | None:
    """Return the update after which the weights are rounded: the rounded weights follow it in `order.state`."""
    return next((ref for ref, after in pairwise(order.state) if may_round(ref) and after.codec == ROUNDED_CODEC), None)
