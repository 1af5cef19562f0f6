"""A follower counts the targets of masked data as its leader does."""

import pytest

from .stage import SMALL, follower, leader, models_of, settings
from .test_epochs import conversations  # noqa: F401


@pytest.mark.slow(ci=False)
async def test_a_mean_by_targets_is_no_cheat(tmp_path, conversations):  # noqa: F811
    async with (
        leader(settings(tmp_path / "a", **SMALL | conversations | {"aggregation.rule": "mean"})) as first,
        follower(settings(tmp_path / "b", **conversations), first.address) as second,
    ):
        records = [await first.rounds(1, second) for _ in range(2)]
        assert (await second.end()).reports == []
    assert any(len({round(miner.weight / miner.tokens, 9) for miner in each.miners}) > 1 for each in records)
    assert models_of(tmp_path / "b") == models_of(tmp_path / "a")
