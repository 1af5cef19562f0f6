"""The planner chooses the way of training, and the miners, that reach a loss soonest."""

import json
from dataclasses import replace
from statistics import median

import pytest

import fedgpt2
from fedgpt2.cli.main import main
from fedgpt2.config import Codec, Model, Optimizer, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.errors import UsageError
from fedgpt2.validator.plan.best_group import best_group, why_not, without_stragglers
from fedgpt2.validator.plan.forecast import Candidate, Forecaster, Machine
from fedgpt2.validator.plan.lineup import Lineup
from fedgpt2.validator.plan.round_plan import forecast_of
from fedgpt2.validator.plan.run_sizes import run_of
from fedgpt2.validator.plan.schedule import round_tokens
from fedgpt2.validator.plan.workload import max_outliers

SPEED = 110_000
LOCAL = Candidate(Machine(SPEED, 1e-9, 1e-9), is_local=True, is_host=True)


def remote(down=100, up=20, speed=SPEED, **more):
    return Candidate(Machine(speed, 8e-6 / down, 8e-6 / up, 0.16), **more)


def run(preset="small", tokens=2_500_000_000, **more):
    config = resolve(ValidatorConfig(model=Model(preset), tokens=tokens, **more))
    return run_of(config, 0.5)


def chosen(candidates, what=None, min_miners=1, **more):
    """Return the best lineup. Without a host, a quarter of the miners may be left out."""
    what = what or run(codec=Codec(profile="lan"))
    forecaster = Forecaster(what, dict(enumerate(candidates)), what.tokens, **more)
    remote = [key for key, each in enumerate(candidates) if not each.is_local]
    least = max(min_miners, 1 if LOCAL in candidates else len(candidates) - max_outliers(len(candidates)))

    def allows(group):
        return len(group) >= least

    group = without_stragglers(forecaster, best_group(forecaster, remote, allows), remote, allows)
    left_out = {key: why_not(forecaster, key, group) for key in remote if key not in group}
    return Lineup(forecaster.estimate(group), forecaster.machines(group), left_out=left_out)


def test_home_links_stream_and_local_miners_send_gradients():
    assert chosen([remote()] * 8).estimate.exchange is not None
    assert chosen([LOCAL] * 8).estimate.exchange is None
    assert chosen([LOCAL] * 8, streaming="on").estimate.exchange is not None


def test_slower_links_get_fewer_bits_or_longer_rounds():
    fast, slow = (chosen([remote(5 * up, up)] * 8).estimate for up in (200, 5))
    assert slow.exchange.answer_bits < fast.exchange.answer_bits
    assert slow.period > fast.period
    assert slow.cost > fast.cost


def test_the_choice_does_not_depend_on_the_size_if_links_and_speeds_keep_their_ratios():
    large = run()
    small = replace(
        large, **{name: getattr(large, name) // 100 for name in vars(large) if name not in ("pause", "is_pretrained")}
    )
    found = [chosen([remote()] * 8, large), chosen([remote(1, 0.2, SPEED / 100)] * 8, small)]
    assert found[0].estimate.exchange == found[1].estimate.exchange
    assert found[0].estimate.cost == pytest.approx(found[1].estimate.cost, rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("tokens", [10**5, 10**6, 10**7, 10**8, 10**9, 10**10])
@pytest.mark.parametrize("up", [0.5, 5, 50, 500])
def test_a_friend_never_slows_a_run(tokens, up):
    what = run(tokens=tokens)
    alone, both = chosen([LOCAL], what), chosen([LOCAL, remote(5 * up, up, joining=400 / up)], what)
    assert both.estimate.cost <= alone.estimate.cost / 0.95


def test_a_friend_helps_a_long_run_and_is_told_why_not_a_short_one():
    friend = remote(25, 5, joining=80.0)
    long, short = (chosen([LOCAL, friend], run(tokens=tokens)) for tokens in (2_500_000_000, 5_000_000))
    assert (long.left_out, long.estimate.exchange is None) == ({}, False)
    assert short.estimate.exchange is None
    assert "25 Mbit/s down and 5 up" in short.left_out[1]


def test_a_miner_that_adds_little_makes_no_round_wait_for_its_one_sequence():
    laptop = remote(speed=SPEED / 3000)
    pair = chosen([LOCAL, remote()])
    with_laptop = chosen([LOCAL, remote(), laptop])
    assert with_laptop.estimate == pair.estimate
    assert "faster device" in with_laptop.left_out[2]


def test_a_round_is_as_long_as_the_sequence_of_a_slow_miner_that_cannot_be_spared():
    slow = remote(speed=SPEED / 3000)
    lineup = chosen([remote(), slow, slow, slow], streaming="on")
    assert lineup.estimate.period >= run().seq_len / slow.machine.speed


@pytest.mark.parametrize("trained", [0, 10**5, 10**6, 10**9])
def test_a_run_without_a_length_is_planned_to_last_at_least_as_long_again(trained):
    config = resolve(ValidatorConfig(model=Model("small")))
    assert run_of(config, 0.5, lambda: 10**4, trained).tokens >= max(2 * trained, 3 * 10**4)


def test_the_command_takes_the_algorithm():
    group = {"speeds": [str(SPEED)] * 3, "down": ["10000"], "up": ["10000"]}
    on, off = (fedgpt2.forecast(**group, round={"streaming": each}) for each in ("on", "off"))
    assert "local steps" in on.way
    assert "gradient" in off.way
    assert fedgpt2.forecast(**group).hours <= min(on.hours, off.hours)
    with pytest.raises(UsageError, match="planned, on, off"):
        fedgpt2.forecast(**group, round={"streaming": "yes"})


def test_enough_miners_stay():
    assert chosen([LOCAL, remote(1, 0.1)], run(tokens=10**6), min_miners=2).left_out == {}


def test_the_present_exchange_stays_while_it_is_nearly_the_best():
    first = chosen([remote()] * 8).estimate.exchange
    for change in (0.8, 0.9, 1.1, 1.2):
        assert chosen([remote(100, 20 * change)] * 8, present=first).estimate.exchange == first


def test_a_run_is_told_if_the_validators_uplink_is_the_limit():
    what = run(tokens=4_300_000_000, codec=Codec(profile="lan"))  # as in the measured run
    shared, own = (forecast_of(what, chosen([remote(down)] * 8, what)) for down in (2.5, 100))
    assert "--mirror.store" in shared.advice
    assert not forecast_of(run(), chosen([remote(2.5)] * 8), mirror=True).advice
    assert not own.advice
    assert own.seconds < own.alone / 4


def test_a_host_at_home_sends_one_bit_while_the_answers_come_in():
    estimate = chosen([LOCAL, *[remote(20 / 7, 100 / 7)] * 7]).estimate
    assert (estimate.exchange.update_bits, estimate.exchange.duplex) == (1, True)
    without_duplex = chosen([LOCAL, *[remote(20 / 7, 100 / 7, duplex=False)] * 7]).estimate
    assert not without_duplex.exchange.duplex
    assert without_duplex.period > estimate.period


def test_a_small_batch_leaves_no_miner_idle():
    what = run(optimizer=Optimizer(batch=1 << 15))
    assert chosen([remote()] * 8, what).estimate.seconds == pytest.approx(what.tokens / 8 / SPEED)


@pytest.mark.parametrize("shares", [[1] * 8, [1] * 32, [1, 1, 0.5, 0.5, 0.25, 0.25, 0.125, 0.125]])
def test_the_median_miner_steps_on_about_a_fifth_of_a_batch_or_more(shares):
    choice = chosen([remote(speed=SPEED * share) for share in shares])
    usual = median(machine.speed for machine in choice.machines.values())
    assert usual * choice.estimate.period / choice.estimate.steps > 0.9 * run().batch / 5


@pytest.mark.parametrize("shares", [[1] * 8, [1, 1, 0.5, 0.5, 0.25, 0.25, 0.125, 0.125]])
def test_eight_miners_at_home_all_work(shares):
    assert not chosen([remote(speed=SPEED * share) for share in shares]).left_out


def test_equal_miners_are_left_out_only_of_a_run_that_is_too_short_for_them_and_are_told_so():
    miners = [remote()] * 32
    short = chosen(miners)
    assert short.estimate.seconds < 20 * 60
    assert short.estimate.cost < chosen(miners, min_miners=32).estimate.cost
    assert all("a longer run" in why and "device" not in why for why in short.left_out.values())
    assert not chosen(miners, run(tokens=25_000_000_000, codec=Codec(profile="lan"))).left_out


def test_the_host_has_the_first_machines_link_unless_it_is_given():
    group = {"speeds": [str(SPEED)] * 3, "down": ["50"], "up": ["40", "10", "10"]}
    usual = fedgpt2.forecast(**group)
    assert usual == fedgpt2.forecast(**group, validator={"down": 50.0, "up": 40.0})
    assert usual.hours < fedgpt2.forecast(**group, validator={"down": 100.0, "up": 20.0}).hours


def test_a_host_whose_friends_cannot_help_takes_the_time_of_one_machine():
    found = fedgpt2.forecast(speeds=[str(SPEED)] * 3, tokens=10**6)
    assert found.left_out.keys() == {2, 3}
    assert found.hours == found.hours_alone


def test_the_batch_follows_the_tokens_unless_it_is_given():
    new = resolve(ValidatorConfig())
    typed = resolve(ValidatorConfig(optimizer=Optimizer(batch=1 << 20)))
    assert [round_tokens(new, tokens) for tokens in (0, 10**9, 10**11)] == pytest.approx([48e3, 3e5, 1 << 20], rel=0.02)
    assert round_tokens(typed, 0) == 1 << 19
    assert new.round.streaming == "planned"


@pytest.mark.slow
def test_the_command_names_the_validators_link_and_what_helps(capsys):
    flags = ["plan", "--speeds", *[str(SPEED)] * 8, "--down", "100", "--up", "20", "--tokens", "2.5B"]
    assert main(flags) == 0
    text = capsys.readouterr().out
    assert all(words in text for words in ("validator's bandwidth is the bottleneck", "mirror", "estimate"))
    assert main([*flags, "--json", "--step_tokens", "0", "--validator.down", "0", "--validator.up", "0"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert 3600 * found["hours_alone"] == pytest.approx(20 + 2.5e9 / SPEED, abs=1)  # with the start
    assert found["hours"] == pytest.approx(found["group_tokens"] / 7.9 / SPEED / 3600, rel=0.01)  # the host checks too


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ({}, "--speeds is missing"),
        ({"speeds": ["fast"]}, "numbers above 0"),
        ({"speeds": ["1", "nan"]}, "numbers above 0"),
        ({"speeds": ["1", "2", "3"], "up": ["5", "6"]}, "one for each"),
    ],
)
def test_wrong_input_gets_one_line(settings, cause):
    with pytest.raises(UsageError, match=cause):
        fedgpt2.forecast(**settings)
