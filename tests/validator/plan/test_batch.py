"""The batch size of a round, and the tokens that a larger one costs."""

import json
from pathlib import Path

import pytest

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.validator.plan.gradient_orders import plan_round
from fedgpt2.validator.plan.schedule import token_factor
from fedgpt2.validator.plan.speed import Speed
from fedgpt2.validator.plan.workload import Workload


def test_the_charged_tokens_reach_the_same_loss_on_the_scale_model():
    lines = (Path(__file__).parents[3] / "studies" / "results" / "batch.jsonl").read_text().splitlines()
    usual, *larger = map(json.loads, lines[:3])
    for run in larger:
        trial = dict(word.split("=") for word in run["trial"].split())
        assert token_factor(int(trial["batch"]) / 4096) == pytest.approx(float(trial["tokens"]) / 3.7e6, rel=0.02)
        assert run["loss"] <= usual["loss"]


def test_miners_that_wait_for_the_validator_get_no_more_than_the_scheduled_batch():
    speeds = dict.fromkeys("ab", Speed(paces=(1 / 135_000,), most=2_700_000))
    plan = plan_round(resolve(ValidatorConfig()), Workload(speeds=speeds, pauses=(0.5,)), [*speeds], 1024, {})
    assert 1024 * sum(plan.windows.values()) == pytest.approx(48_000, abs=2048)
