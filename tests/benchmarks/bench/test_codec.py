"""`bench codec`: what it calculates for a link."""

import json

import pytest

from benchmarks.bench.codec import run, transfer_seconds
from benchmarks.bench.settings import CodecBenchSettings


def test_transfers_take_the_time_of_their_bytes_and_of_the_round_trips():
    assert transfer_seconds(12_500_000, 2_500_000, 100.0, 20.0, 0.0) == pytest.approx((1.0, 1.0), rel=0.05)
    assert transfer_seconds(0, 0, 100.0, 20.0, 50.0) == pytest.approx((0.2, 0.15))


@pytest.mark.slow(ci=False)
def test_every_codec_has_its_share_of_the_round(capsys):
    run(CodecBenchSettings("tiny", 1, json=True, down=10.0, up=1.0, delay=0.0, computing=10.0))
    rows = {row["name"]: row for row in json.loads(capsys.readouterr().out)["rows"]}
    dense, small = rows["fp32 encode"], rows["int4 encode"]
    assert dense["transfer_seconds"] == pytest.approx(8.8e-6 * dense["bytes"], rel=0.05)
    assert dense["computing_share"] == pytest.approx(10 / (10 + dense["transfer_seconds"]), abs=1e-3)
    assert small["transfer_seconds"] == pytest.approx(dense["transfer_seconds"] * 4.25 / 32, rel=0.05)
    assert small["computing_share"] > 0.7 > dense["computing_share"]
