"""Which updates allow rounded weights."""

import pytest

from fedgpt2.protocol.messages import BlobRef
from fedgpt2.training.weights.rounding import may_round


@pytest.mark.parametrize(
    ("codec", "base", "rounded"),
    [
        ("fragment0of6x2", "a" * 64, True),
        ("unknown", "a" * 64, False),
        ("int4", "a" * 64, False),
        ("fragment0of6x2", None, False),
    ],
)
def test_weights_are_rounded_only_after_a_fragment(codec, base, rounded):
    assert may_round(BlobRef(digest="b" * 64, length=1, codec=codec, base=base)) is rounded
