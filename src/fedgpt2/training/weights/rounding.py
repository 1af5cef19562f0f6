"""Round the broadcast weights to bf16, so that new miners get the complete weights in half the bytes."""

from itertools import pairwise

from fedgpt2.model.flat_state import FlatState
from fedgpt2.protocol.messages import ROUNDED_CODEC, BlobRef, Order
from fedgpt2.training import codec as codecs


def round_weights(weights: FlatState) -> None:
    """Round weights, on any device, to the values of bf16."""
    codecs.round_trip(codecs.get(ROUNDED_CODEC, "state"), weights.schema, weights.flat)


def may_round(ref: BlobRef) -> bool:
    """Whether `ref` is an update after which the weights may be rounded to `ROUNDED_CODEC`.

    New miners can then get the complete weights in half the bytes.
    """
    return ref.base is not None and codecs.traits(ref.codec).rounds_weights


def rounding_update(order: Order) -> BlobRef | None:
    """Return the update after which the weights are rounded: the rounded weights follow it in `order.state`."""
    return next((ref for ref, after in pairwise(order.state) if may_round(ref) and after.codec == ROUNDED_CODEC), None)
