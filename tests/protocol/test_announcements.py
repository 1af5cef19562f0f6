"""What a miner announces in the `ext` of its info, and what holds for a minimal one, which has none."""

import math

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from fedgpt2.protocol.messages import Info
from tests.miner.test_order_checks import ORDER


def info(ext=UNSET):
    offers = dict.fromkeys(("versions", "state_codecs", "gradient_codecs", "strategies"), ())
    return Info(hotkey="m", package="p", message_bytes=1 << 20, challenge="0" * 64, ext=ext, **offers)


@pytest.mark.parametrize(
    ("entry", "value", "name", "usual"),
    [
        ("parameters", 7, "largest_model", math.inf),
        ("memory", 7, "memory", math.inf),
        ("host_memory", 7, "host_memory", None),
        ("rule_fields", True, "reads_rule_fields", False),
        ("cpu", True, "is_on_cpu", False),
        ("optimizer", True, "reads_optimizer", False),
        ("pages", True, "takes_pages", False),
        ("shared_memory", True, "shares_memory", False),
        ("ahead", True, "computes_ahead", False),
    ],
)
def test_an_entry_counts_only_in_its_own_form(entry, value, name, usual):
    assert getattr(info({entry: value}), name) == value
    assert getattr(info({entry: "yes"}), name) == usual
    assert getattr(info(), name) == usual


def test_a_minimal_miner_reads_only_the_first_data_scheme():
    assert [scheme for scheme in range(6) if info().reads_scheme(scheme)] == [1]
    assert [scheme for scheme in range(6) if info({"schemes": [1, 4]}).reads_scheme(scheme)] == [1, 4]


def test_an_order_names_a_mirror_only_in_its_ext():
    assert replace(ORDER, ext={"mirror": "https://example.org/run"}).mirror == "https://example.org/run"
    assert replace(ORDER, ext=UNSET).mirror == ""
