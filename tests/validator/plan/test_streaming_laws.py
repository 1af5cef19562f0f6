"""The rates and momenta of streaming rounds, as a plan and its orders state them."""

import math
import random
from dataclasses import replace

import pytest
from msgspec import UNSET, structs

from fedgpt2.config import Axons, Model, Optimizer, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.training.optim.streaming_hyperparameters import is_moderate
from fedgpt2.validator.plan.forecast import Exchange, Machine, estimates, streaming_estimate
from fedgpt2.validator.plan.run_sizes import run_of
from fedgpt2.validator.plan.schedule import Position, instructions, learning_rate, streaming_rate
from fedgpt2.validator.plan.speed import Lead, Speed
from fedgpt2.validator.plan.workload import Workload
from tests.validator.plan.plans import streaming_plan

TOKENS = 6 * 10**9
SPEED = 110_000
EXCHANGE = Exchange(6, 2, 2)


def settings(init="", **optimizer):
    given = ValidatorConfig(model=Model("small", init), tokens=TOKENS, axons=Axons(("10.0.0.2:8091",)))
    return resolve(replace(given, optimizer=Optimizer(**optimizer)))


def planned(config, shares, trained):
    """Return the record of a round of ten seconds, its orders' steps, and their rate as a share of the schedule's."""
    machines = {str(number): Machine(SPEED * share) for number, share in enumerate(shares)}
    workload = Workload(trained, dict.fromkeys(machines, Speed(most=TOKENS)), current=tuple(machines))
    chosen = (run_of(config, 0.5), machines, EXCHANGE, 10.0)
    plan = streaming_plan(config, workload, *chosen, number=1000, seq_len=1024)
    tokens = 1024 * sum(plan.windows.values())
    steps = instructions(config, Position(1000, trained, tokens), plan.record).ext["stream"]
    scheduled = learning_rate(config, Position(1000, trained, tokens // steps["steps"]))
    return plan.record.streaming, steps, steps["lr"] / scheduled


@pytest.mark.parametrize("n_miners", [1, 2, 4, 8])
def test_the_miners_rate_does_not_fall_with_their_number_and_the_outer_step_makes_up_for_their_mean(n_miners):
    stream, _, share = planned(settings(min_lr_factor=1.0), [1] * n_miners, TOKENS // 2)
    assert share == 1
    assert stream.outer_rate / (1 - stream.momentum) == pytest.approx(math.sqrt(n_miners), rel=0.16)


def test_the_outer_momentum_falls_to_zero_with_the_exchanges_that_are_left():
    streams = [planned(settings(), [1] * 8, TOKENS - left)[0] for left in (10**9, 3 * 10**8, 10**8, 10**6)]
    momenta = [stream.momentum for stream in streams]
    assert momenta[0] > momenta[1] > momenta[2] > momenta[3] == 0
    assert [stream.is_closing for stream in streams] == [False, False, False, True]


def test_the_miners_rates_have_the_sum_and_the_end_of_the_typed_schedule():
    config = settings(lr=0.01, min_lr_factor=0.2, warmup=0)
    rounds = [Position(1, trained, 10**6) for trained in range(0, TOKENS + 1, 10**7)]
    rates = [streaming_rate(config, at, steps=1) for at in rounds]
    assert sum(rates) == pytest.approx(sum(learning_rate(config, at) for at in rounds), rel=0.01)
    assert rates == sorted(rates, reverse=True)
    assert rates[-1] == pytest.approx(0.002)


def test_only_a_new_model_without_a_typed_warm_up_warms_up_for_longer():
    def share(**typed):
        return planned(settings(min_lr_factor=1.0, **typed), [1] * 8, 10**8)[2]

    assert 0.1 < share() < 0.3
    assert share(warmup_tokens=10**6) == share(warmup=5) == share(init="gpt2") == 1


def test_followers_accept_the_outer_step_but_no_larger_one():
    draw = random.Random(0)  # noqa: S311
    config = settings()
    for _ in range(50):
        shares = [draw.choice([1, draw.uniform(0.01, 1)]) for _ in range(draw.randint(1, 20))]
        stream, _, _ = planned(config, shares, draw.randrange(TOKENS))
        assert stream.outer_lr is UNSET
        assert stream.momentum <= round(1 - len(shares) ** (-2 / 3), 3)
        assert is_moderate(stream, len(shares))
        assert not is_moderate(structs.replace(stream, momentum=0.9), len(shares))
    assert not is_moderate(structs.replace(stream, momentum=0.75, outer_lr=1.0), 2)


def test_small_stays_within_the_published_settings_unless_others_are_typed():
    stream, steps, _ = planned(settings(), [1] * 8, 2 * 10**8)
    assert stream.fragments * stream.steps <= 120
    assert (steps["momentum"], steps["beta2"]) == (0.9, 0.99)
    _, typed, _ = planned(settings(momentum=0.95, beta2=0.95), [1] * 8, 2 * 10**8)
    assert (typed["momentum"], typed["beta2"]) == (0.95, 0.95)


@pytest.mark.parametrize(
    ("preset", "optimizer", "exchanges"),
    [
        ("nano", {}, 2),
        ("nano", {"name": "muon_whitened"}, 2),
        ("nano", {"name": "adamw"}, 9),
        ("scale", {}, 9),
        ("small", {}, 9),
    ],
)
def test_only_a_new_model_that_is_mostly_its_embedding_has_a_short_warmup(preset, optimizer, exchanges):
    config = resolve(ValidatorConfig(model=Model(preset), optimizer=Optimizer(**optimizer)))
    assert config.optimizer.warmup_exchanges == exchanges


def test_the_forecast_charges_the_larger_batches_of_long_rounds():
    run = run_of(settings(), 0.5)
    machines = [Machine(SPEED, 1e-6, 1e-6)] * 4
    usual, stretched = (streaming_estimate(replace(run, batch=size), machines, EXCHANGE) for size in (500_000, 50_000))
    assert usual.period == stretched.period
    assert stretched.token_factor > 1.5 * usual.token_factor


@pytest.mark.parametrize("chores", [0, 2, 12])
def test_a_friends_next_order_grows_by_the_hosts_chores_and_the_round_allows_for_them(chores):
    config = settings()
    machines = {"host": Machine(1024), "friend": Machine(2048)}
    speeds = {key: Speed(paces=(1 / each.speed,), most=TOKENS) for key, each in machines.items()}
    leads = {key: Lead(3 * each.speed) for key, each in machines.items()}
    workload = Workload(speeds=speeds, leads=leads, current=tuple(machines))
    workload.add_chores(["host"], chores * 1024)
    plan = streaming_plan(config, workload, run_of(config, 0.0), machines, EXCHANGE, 3.0, number=9, seq_len=1024)
    assert plan.record.next_tokens == {"host": 3 * 1024, "friend": (3 + chores) * 2048}
    assert plan.record.streaming.seconds == 3 + chores
    assert workload.chore_seconds == chores


@pytest.mark.parametrize(("pause", "sequences"), [(0.5, 2), (2.0, 3)])
def test_a_round_has_more_sequences_than_the_batch_only_if_the_exchange_needs_the_time(pause, sequences):
    config = settings()
    machines = {"host": Machine(0.9 * 1024), "friend": Machine(1024)}
    workload = Workload(speeds=dict.fromkeys(machines, Speed(most=TOKENS)), current=tuple(machines))
    run = replace(run_of(config, pause), batch=4 * 1024)
    period = streaming_estimate(run, [*machines.values()], EXCHANGE).period
    plan = streaming_plan(config, workload, run, machines, EXCHANGE, period, number=1, seq_len=1024)
    assert plan.windows["friend"] == sequences


@pytest.mark.parametrize(("has_adapters", "mbits", "fragments"), [(True, 20, 2), (True, 0.5, 6), (False, 20, 6)])
def test_adapters_are_exchanged_more_often_if_that_makes_no_round_longer(has_adapters, mbits, fragments):
    run = replace(run_of(settings(), 0.1), parameters=1_200_000, batch=1024, seq_len=128, has_adapters=has_adapters)
    machines = [Machine(150), Machine(150, 8e-6 / mbits, 8e-6 / mbits)]
    _, *streams = estimates(run, machines, duplex=False)
    finest = streams[-1]
    assert finest.exchange == Exchange(fragments, 4, 4)
    assert finest.period == streaming_estimate(run, machines, Exchange(6, 4, 4)).period
