"""Streaming ends with a round that exchanges all fragments, so that no step stays behind."""

from itertools import pairwise

import pytest

from fedgpt2.errors import Reason, Refused
from fedgpt2.training.optim.diloco import OwnWeights
from tests.support.platforms import needs_world
from tests.world import invariants
from tests.world.test_groups import together, why_idle, works

pytestmark = needs_world


def fragments_of(record):
    return record.plan.streaming.fragments if record.plan and record.plan.streaming else 0


def pair_until_the_end(run, flags):
    async def scene(world):
        validator = world.machine("validator", 1e4)
        validator.validate(flags | {"validator.invite": True, "round.streaming": "on", "round.min_miners": 2})
        miners = [world.machine(name, 128).join(validator) for name in ("first", "second")]
        await validator.wait(300)
        assert not validator.runs
        return validator, miners

    return run(scene)


@pytest.mark.slow
@pytest.mark.parametrize("end", [{"tokens": 2000}, {"rounds": 6}, {"epochs": 0.02}], ids=str)
def test_the_last_round_of_a_run_exchanges_all_fragments(run, flags, end):
    validator, miners = pair_until_the_end(run, flags | end)
    *earlier, last = validator.records[1:]
    assert {fragments_of(record) for record in earlier} == {6}
    assert fragments_of(last) == 1
    assert last.applied
    assert all(works(miner, last) for miner in miners)
    assert not list(invariants.safety(validator, epochs=None))


@pytest.mark.slow
def test_all_miners_hand_in_their_steps_even_if_the_last_round_has_a_sequence_for_only_one(run, flags, library):
    """Each earlier round takes a whole epoch of these few sequences."""
    short = {"data.source": library.text(500), "tokens": 0, "epochs": 4.05}
    validator, _ = pair_until_the_end(run, flags | short | {"optimizer.batch": 1024, "optimizer.first_batch": 1024})
    assert len(validator.records[-1].miners) == 1
    assert 6 in map(fragments_of, validator.records)
    assert not invariants.unsent_tokens(validator.records).total()
    assert not list(invariants.safety(validator, epochs=None))


@pytest.mark.slow
def test_a_run_ends_even_if_no_miner_can_send_all_fragments(run, flags, monkeypatch):
    hand_in = OwnWeights.hand_in

    def with_little_memory(own, fragment, *more):
        if fragment.count == 1:
            raise Refused(Reason.COMPUTE_FAILED, "out of memory")
        hand_in(own, fragment, *more)

    monkeypatch.setattr(OwnWeights, "hand_in", with_little_memory)
    validator, _ = pair_until_the_end(run, flags | {"rounds": 4})
    assert [fragments_of(record) for record in validator.records] == [0, 6, 6, 6]


@pytest.mark.slow
@pytest.mark.parametrize(("cause", "streaming"), [("leaves", "planned"), ("is left out", "planned"), ("leaves", "on")])
def test_a_host_sends_its_steps_before_it_trains_directly_again(run, flags, cause, streaming):
    async def scene(world):
        host = world.machine("host", 128).train(flags | {"direct": "on", "round.streaming": streaming})
        friend = world.machine("friend", 128).join(host)
        await together(host, friend, 4)
        if cause == "leaves":
            await friend.end()
        else:
            friend.sends_junk = True
        assert await host.until(lambda: host.records[-1].is_direct, 400)
        return host.records

    last_ones = [one for one, other in pairwise(run(scene)) if fragments_of(one) and not fragments_of(other)]
    assert [(fragments_of(record), record.applied) for record in last_ones] == [(1, True)]


async def streaming_group(world, flags, friends):
    host = world.machine("host", 128, link=4).train(flags)
    others = [world.machine(f"friend{number}", 128).join(host) for number in range(friends)]
    await together(host, others[-1], 8)
    assert fragments_of(host.records[-1]) == 6
    return host, others


@pytest.mark.slow
@pytest.mark.parametrize("who", ["host", "friend", "both"])
@pytest.mark.parametrize("friends", [1, 3])
def test_ctrl_c_collects_the_unsent_steps_within_a_minute(run, flags, who, friends):
    async def scene(world):
        host, others = await streaming_group(world, flags, friends)
        began = world.now
        stopped = {"host": [host], "friend": others[:1], "both": [host, *others]}[who]
        for machine in stopped:
            machine.press_ctrl_c()
        for machine in stopped:
            await machine.gone()
        seconds = world.now - began
        await host.wait(10)
        return list(host.records), others, seconds

    records, others, seconds = run(scene)
    unsent = invariants.unsent_tokens(records)
    assert seconds < 60
    assert not (unsent[others[0].hotkey] if who == "friend" else unsent.total())
    assert not any("lost" in line for line in others[0].lines)
    if (who, friends) == ("friend", 3):
        assert fragments_of(records[-1]) == 6
        assert all(works(each, records[-1]) for each in others[1:])


@pytest.mark.slow
def test_a_friend_that_is_left_out_hands_in_its_steps_first(run, flags):
    async def scene(world):
        host, (slowed, _) = await streaming_group(world, flags | {"tokens": 60_000}, 2)
        slowed.device.rate /= 20
        assert await host.until(lambda: why_idle(slowed), 200)
        await host.wait(5)
        return list(host.records), slowed

    records, slowed = run(scene)
    assert "faster device" in why_idle(slowed)
    assert not invariants.unsent_tokens(records)[slowed.hotkey]


@pytest.mark.slow
def test_an_early_stop_collects_the_unsent_steps(run, flags, library):
    async def scene(world):
        short = {"data.source": library.text(3_000), "optimizer.lr": 0.01, "run.patience": 2, "tokens": 0}
        host, _ = await streaming_group(world, flags | short | {"round.streaming": "on"}, 1)
        await host.wait(1000)
        return host

    host = run(scene)
    assert any("early stopping" in line for line in host.lines)
    assert fragments_of(host.records[-1]) == 1
    assert not invariants.unsent_tokens(host.records).total()


@pytest.mark.slow
def test_nobody_waits_over_a_minute_for_a_machine_that_hangs(run, flags):
    async def scene(world):
        host, (friend,) = await streaming_group(world, flags, 1)
        await host.kill()
        began = world.now
        await friend.end()
        return friend, world.now - began

    friend, seconds = run(scene)
    assert seconds < 60
    assert any("lost" in line for line in friend.lines)
