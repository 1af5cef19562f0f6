"""A machine that joins helps, or costs nothing. The planner makes its own choices in all of these scenes."""

from itertools import pairwise

import pytest

from fedgpt2.validator.audit.budget import gate_tokens
from tests.support.platforms import needs_world
from tests.world import invariants
from tests.world.groups import Fault, Friend, Group, draw_group, run_group
from tests.world.library import Line
from tests.world.machines import kind_of

pytestmark = needs_world


def works(machine, record):
    return any(miner.hotkey == machine.hotkey and miner.admitted for miner in record.miners)


async def together(host, friend, rounds):
    """Wait until the friend has had so many answers admitted."""
    assert await host.until(lambda: sum(works(friend, record) for record in host.records) >= rounds, 600)


def speed_since(host, first):
    return sum(record.progress for record in host.records[first + 1 :]) / (host.times[-1] - host.times[first])


def why_idle(machine):
    return next((line for line in machine.lines if "has no orders" in line or "has no work" in line), None)


@pytest.mark.slow
@pytest.mark.usefixtures("short_samples")
def test_a_seed_repeats_a_run_with_faults_that_keeps_all_invariants(library, tmp_path):
    faults = (Fault(14, "reset", 0, 0), Fault(18, "kill", 1, 3), Fault(24, "crash", 0, 0), Fault(31, "hangs", 1, 0))
    line = Line("pretrain", tokens=50_000, characters=160_000)
    group = Group(line, (Friend(2, 10), Friend(1, 10)), faults=faults, seed=1)
    first, second = (run_group(group, library, tmp_path / name) for name in "ab")
    assert first.problems == []
    assert first.rounds.keys() > {"direct"}
    assert first == second


@pytest.mark.slow
def test_newcomers_on_poor_links_neither_stall_a_pair_nor_stop_it_once_they_are_left_out(run, flags):
    async def scene(world):
        host = world.machine("host", 128).train(flags)
        good = world.machine("good", 128).join(host)
        await together(host, good, 6)
        first = len(host.records)
        poor = [world.machine(name, 0.5, link=0.2).join(host) for name in ("second", "third")]
        assert await host.until(lambda: all(map(why_idle, poor)), 200)
        await host.wait(5)
        return host, good, poor, first

    host, good, poor, first = run(scene)
    assert all(record.applied and works(good, record) for record in host.records[first:])
    assert not [*invariants.steady_steps(host)]
    assert speed_since(host, first) > 1.3 * 128
    assert host.records[-1].plan.left_out.keys() == {each.hotkey for each in poor}


@pytest.mark.slow
def test_a_friend_that_cannot_finish_a_sequence_is_told_so_and_tried_ever_more_rarely(run, flags):
    async def scene(world):
        host = world.machine("host", 4).train(flags | {"optimizer.batch": 32, "optimizer.first_batch": 32})
        laptop = world.machine("laptop", 0.1).join(host)
        await host.wait(1000)
        return host, laptop

    host, laptop = run(scene)
    ends = zip(host.times, pairwise(host.records), strict=False)
    trials = [time for time, (before, after) in ends if before.is_direct and not after.is_direct]
    assert len(trials) == 2
    assert trials[1] - trials[0] > 600
    assert "faster device" in why_idle(laptop)
    assert "next trial is in about 3" in [line for line in laptop.lines if "no work" in line][-1]  # 40 minutes in all
    assert speed_since(host, 0) > 0.85 * 4


@pytest.mark.slow
def test_a_much_faster_friend_gets_most_of_the_work_and_both_are_told_the_gain(run, flags):
    async def scene(world):
        host = world.machine("host", 128).train(flags | {"tokens": 100_000})
        fast = world.machine("fast", 512, link=2).join(host)
        assert await host.until(lambda: any("--tokens" in line and "learns less" in line for line in host.lines), 300)
        assert await host.until(lambda: sum(bool(record.gain) for record in host.records) >= 14, 300)
        await host.wait(6)
        return host, fast

    host, fast = run(scene)
    last = host.records[-1]
    assert next(miner.tokens for miner in last.miners if miner.hotkey == fast.hotkey) > 0.7 * last.tokens
    assert last.gain.throughput == pytest.approx(speed_since(host, len(host.records) - 20) / 128, rel=0.15)
    assert last.gain.throughput > 2.5
    untested = [record for record in host.records if kind_of(record) == "streaming" and not record.gate]
    assert {record.lr for record in untested} == {1.0}  # the miners have applied the schedule's rate
    assert sum("learns less" in line for line in host.lines) == 1
    assert any("speeds up the run" in line for line in fast.lines)


@pytest.mark.slow
def test_the_host_goes_back_to_training_alone_if_that_was_faster(run, flags):
    """The forecast cannot know that the friend computes on the host's own device."""

    async def scene(world):
        host = world.machine("host", 64, link=100).train(flags | {"round.streaming": "off"})
        friend = world.machine("friend", link=100)
        friend.device = host.device
        friend.join(host)
        assert await host.until(lambda: why_idle(friend) and host.records[-1].is_direct, 300)
        return host, friend

    host, friend = run(scene)
    assert "host alone reaches a loss sooner" in why_idle(friend)
    assert invariants.changes(host, friend) == 2


@pytest.mark.slow
@pytest.mark.usefixtures("short_samples")
def test_friends_that_have_handed_in_their_steps_to_be_left_out_are_left_out(library, tmp_path):
    """They are close to the limit, so that the round which collects their steps changes the forecast."""
    assert run_group(draw_group(214), library, tmp_path).problems == []


@pytest.mark.slow
@pytest.mark.usefixtures("short_samples")
def test_a_slow_newcomer_does_not_stall_a_step_that_needs_it_because_a_miner_has_died(library, tmp_path):
    assert run_group(draw_group(27), library, tmp_path).problems == []


@pytest.mark.slow
def test_a_friend_keeps_the_batch_and_checks_keep_their_budget(run, flags):
    async def scene(world):
        host = world.machine("host", 32, link=100).train(flags | {"tokens": 20_000})
        friend = world.machine("friend", 32, link=100).join(host)
        await together(host, friend, 45)
        await host.until(lambda: any(record.evidence.checks for record in host.records), 300)
        return host, friend

    host, friend = run(scene)
    rounds = [record for record in host.records if works(friend, record)]
    assert {kind_of(record) for record in rounds} == {"gradients"}
    assert min(record.tokens for record in rounds[:-1]) >= 112
    checks = [check for record in rounds for check in record.evidence.checks or ()]
    assert friend.hotkey in {check.hotkey for check in checks}
    assert all(check.hotkey == friend.hotkey for check in checks if check.chance < 1)  # the host's only in doubt
    gates = sum(gate_tokens(len(record.evidence.picks), 16) for record in rounds)
    audits = sum(miner.tokens for record in rounds if record.evidence.checks for miner in record.miners) / 2
    assert gates + audits < 0.1 * 32 * sum(record.seconds.total for record in rounds)
    assert speed_since(host, len(host.records) - 30) > 1.35 * 32
    assert not [*invariants.safety(host, epochs=0)]


@pytest.mark.slow
def test_a_typed_gate_tests_every_step(run, flags):
    async def scene(world):
        host = world.machine("host", 32, link=100).train(flags | {"direct": "on", "aggregation.gate": True})
        friend = world.machine("friend", 32, link=100).join(host)
        await together(host, friend, 12)
        return host

    assert all(record.gate for record in run(scene).records if not record.is_direct)
