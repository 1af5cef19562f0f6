"""Attacks beside honest work, in whole runs with streaming local steps."""

import pytest
import torch

from fedgpt2.tools.simulate.attacks.poisoning import Bias
from tests.tools.simulate.test_streaming import AUDITED, run  # noqa: F401


@pytest.mark.slow
def test_a_backdoor_has_no_weight_after_the_probation_and_honest_miners_keep_theirs(run):  # noqa: F811
    settings = {"model": {"preset": "2x1x64x16x257"}, "ranking": AUDITED, "tokens": 0, "rounds": 12}
    told = run(miners=4, byzantine=1, attack="backdoor_logged", emulate={"down": 5000.0, "up": 1000.0}, **settings)
    honest = {each.hotkey for each in told.result.miners if not each.hostile}
    for record in told.records[6:]:
        assert record.plan.streaming
        assert all(miner.admitted for miner in record.miners)
        assert {miner.hotkey for miner in record.miners if miner.weight} == honest


@pytest.mark.slow
def test_the_bias_reaches_every_fragment(run, monkeypatch):  # noqa: F811
    cosines = []
    attack = Bias.__call__

    def watched(self, view):
        (sent,) = attack(self, view)
        own = view.work(0, None).row
        cosines.append(float(torch.cosine_similarity(sent[own != 0], own[own != 0], dim=0)))
        return [sent]

    monkeypatch.setattr(Bias, "__call__", watched)
    told = run(miners=3, byzantine=1, attack="bias_logged", tokens=0, rounds=8)
    assert len({record.plan.streaming.fragment for record in told.records[1:]}) > 1
    assert max(cosines) < 0.9
