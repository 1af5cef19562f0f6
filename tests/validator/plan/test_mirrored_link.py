"""What transfers through a mirror tell the planner about a link."""

import pytest

from fedgpt2.protocol.round_record import MinerRecord
from fedgpt2.validator.plan.link_speed import Link


def link_after(**traffic):
    order = {"hotkey": "a", "axon": "a", "slot": 0, "work_id": "", "status": "failed", "tokens": 1}
    return Link().after(MinerRecord(**order, seconds=2.1, round_trip=0.1, bytes_down=20_000, **traffic))


def test_the_bytes_from_the_mirror_count():
    assert link_after(bytes_mirrored=1_980_000).down == pytest.approx(1e-6)


def test_a_newcomer_that_waits_for_the_upload_is_not_taken_for_slow():
    assert link_after(bytes_mirrored=0).down is None
