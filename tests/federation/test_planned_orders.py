"""Planned orders for real miners: unequal ones, and some that fake their speed."""

import os

import pytest

from .program import HERE

PLANNED = ("--data.windows", "auto", "--data.span", 1, "--checkpoint.every", "auto", "--run.eval_every", 100)


def miner(federation, name, function, speed=0):
    plugin = ("--gradient.strategy", "plugin", "--gradient.plugin", f"paced_plugin:{function}")
    environment = {"TOKENS_A_SECOND": str(speed), "PYTHONPATH": f"{HERE}{os.pathsep}{HERE.parents[1]}"}
    return federation.miner(name, *plugin, environment=environment)


@pytest.mark.slow(ci=False)
def test_three_of_twelve_that_answer_at_once_with_noise_stay_within_a_third(federation):
    fakers = [miner(federation, f"N{number}", "noise") for number in range(3)]
    miners = [*fakers, *(miner(federation, f"S{number}", "paced", 50) for number in range(9))]
    flags = ("--data.max_slots", 12, "--round.min_miners", 12, "--optimizer.batch", 4096, "--ranking.rule", "off")
    federation.validator(miners, *PLANNED, *flags, rounds=10).ended()
    theirs, last, shares, weights = {each.hotkey for each in fakers}, {}, [], []
    for row in federation.rows():
        assert {each["status"] for each in row["miners"]} == {"admitted"}
        assert all(each["tokens"] <= 2 * last.get(each["hotkey"], each["tokens"]) for each in row["miners"])
        last = {each["hotkey"]: each["tokens"] for each in row["miners"]}
        shares.append(sum(last[hotkey] for hotkey in theirs) / row["tokens"])
        weight = {each["hotkey"]: each["weight"] for each in row["miners"]}
        weights.append(sum(weight[hotkey] for hotkey in theirs) / (sum(weight.values()) or 1.0))
    assert 0.3 < max(shares) <= 1 / 3  # they do look faster
    assert max(weights) <= 1 / 3 + 1e-9
