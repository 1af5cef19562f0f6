"""The batch size for the shortest time to a loss."""

import json
from pathlib import Path

import pytest

from fedgpt2.config import Optimizer, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.validator.plan.gradient_orders import plan_round
from fedgpt2.validator.plan.schedule import Overheads, fastest_batch, token_factor
from fedgpt2.validator.plan.speed import Speed
from fedgpt2.validator.plan.workload import Workload


@pytest.mark.parametrize("overheads", [Overheads(0.0, 0.0), Overheads(0.3, 0.4), Overheads(0.1, 0.9), Overheads(1, 9)])
def test_no_allowed_batch_reaches_a_loss_sooner(overheads):
    def seconds(batch):
        return token_factor(batch / 100_000) / batch * max(batch / 270_000 + overheads.pause, overheads.cycle)

    best = min(range(100_000, 400_001, 500), key=seconds)
    assert fastest_batch(100_000, 270_000, overheads, most=4.0) == pytest.approx(best, abs=500)


def test_the_charged_tokens_reach_the_same_loss_on_the_scale_model():
    lines = (Path(__file__).parents[3] / "studies" / "results" / "batch.jsonl").read_text().splitlines()
    usual, *larger = map(json.loads, lines[:3])
    for run in larger:
        trial = dict(word.split("=") for word in run["trial"].split())
        assert token_factor(int(trial["batch"]) / 4096) == pytest.approx(float(trial["tokens"]) / 3.7e6, rel=0.02)
        assert run["loss"] <= usual["loss"]


def first_batch(config, overheads):
    speeds = dict.fromkeys("ab", Speed().after_speculation(1_350_000, 10.0))
    plan = plan_round(config, Workload(speeds=speeds, pauses=(0.5,)), [*speeds], 1024, {}, overheads=overheads)
    return 1024 * sum(plan.windows.values())


def test_a_speculating_miner_is_slower_after_one_answer_and_faster_after_two():
    speed = Speed()
    paces = []
    for seconds in (1, 1, 1, 2, 1, 1):
        speed = speed.after_speculation(1, seconds)
        paces.append(speed.pace)
    assert paces == [1, 1, 1, 2, 2, 1]


def test_the_planner_fills_the_validators_cycle():
    config = resolve(ValidatorConfig())
    assert first_batch(config, None) == pytest.approx(48_000, abs=2048)
    assert first_batch(config, Overheads(0.1, 0.6)) == pytest.approx(135_000, abs=2048)


@pytest.mark.parametrize("name", ["batch", "first_batch", "critical_batch"])
def test_typed_batches_are_left_alone(name):
    config = resolve(ValidatorConfig(optimizer=Optimizer(**{name: 40_000})))
    assert first_batch(config, Overheads(1.0, 9.0)) == first_batch(config, None)
