"""Honest friends cost their host few checks and lose nothing, and one that sends noise or flipped signs is stopped."""

from dataclasses import replace
from functools import cache, partial
from itertools import product
from unittest import mock

import numpy as np
import pytest

from fedgpt2.miner.answer_encoding import HonestEncoder
from fedgpt2.validator import leader_role
from fedgpt2.validator.aggregation.interface import Dropped
from fedgpt2.validator.audit.friend_checks import draw_friend_checks, mean_check_share
from fedgpt2.validator.ranking.rule import Doubts
from tests.support.platforms import needs_world
from tests.world import invariants
from tests.world.library import Line
from tests.world.machines import kind_of, play
from tests.world.test_groups import together, why_idle

pytestmark = [needs_world, pytest.mark.usefixtures("short_samples")]

SPEED = 128  # tokens a second
SECONDS = {1: 320, 3: 190}  # by the number of friends, for about 150 rounds
SHORT = 160  # seconds, for about 70 rounds of pretraining with one friend
KEPT = 0.9  # of the progress that a run makes without its harmful friend
ATTACKS = {  # the factors on a contribution's values, from normal noise and the round's number
    "noise": lambda noise, _: noise,
    "flip": lambda *_: -1,
    "noise in odd rounds": lambda noise, number: noise if number % 2 else 1,
    "large noise with signal": lambda noise, _: 10 + 17 * noise,
}


def start(world, library, n_friends, job="toy"):
    """Return a host and its friends, which stream with Muon. The `job` "nano" is the toy with the warm-up of nano."""
    batch = {"optimizer.batch": 512, "optimizer.first_batch": 512}
    data = {"data.source": library.text(), "data.share": True, "run.eval_windows": 32}
    flags = {"model.preset": "1x1x32x16x300", "round.streaming": "on", "direct": "on"} | batch | data
    speed = SPEED
    consent = {}
    if job == "nano":
        flags["optimizer.warmup_exchanges"] = 2
    elif job == "lora":
        del flags["model.preset"]
        flags |= library.flags(Line("lora", characters=200_000)) | {"run.eval_windows": 16}
        speed = 2 * SPEED
        consent = {"base.allow": [flags["model.init"]]}
    host = world.machine("host", speed, link=4).train(flags)
    return host, [world.machine(f"friend{number}", speed).join(host, consent) for number in range(n_friends)]


async def progress(host, seconds):
    """Stop the run when its time is over, and return by how much its validation loss has fallen."""
    await host.wait(seconds - host.world.now)
    await host.end()
    return host.records[0].initial_val_loss - host.best_losses[-1][1]


def answers_of(hotkey, records):
    return [miner for record in records for miner in record.miners if miner.hotkey == hotkey and miner.admitted]


def corrupt(friend, attack, log):
    """Let a friend compute as before, but send what one of the `ATTACKS` makes of it, with a true or false log."""
    encode = HonestEncoder.encode

    def corrupted(encoder, order, work_id, result, gradient):
        if order.receiver == friend.hotkey:
            values = gradient.flat
            values.mul_(ATTACKS[attack](values.clone().normal_(generator=friend.noise), order.round))
            if log == "false" and result.log is not None:
                result = replace(result, log=np.random.default_rng(order.round).normal(size=result.log.shape))
        return encode(encoder, order, work_id, result, gradient)

    friend.world.patches.enter_context(mock.patch.object(HonestEncoder, "encode", corrupted))


@pytest.fixture(scope="module")
def honest(library, tmp_path_factory):
    """Returns for a number of honest friends the host, its progress, and the calls that drew its checks."""

    @cache
    def played(n_friends, seconds, job="toy"):
        if job == "lora":
            library.flags(Line("lora"))  # trains the base, which cannot be done within another world
        calls = []

        def noting(*args, **kwargs):
            checks = draw_friend_checks(*args, **kwargs)
            calls.append((args, checks))
            return checks

        async def scene(world):
            world.patches.enter_context(mock.patch.object(leader_role, "draw_friend_checks", noting))
            host, _ = start(world, library, n_friends, job)
            return host, await progress(host, seconds), calls

        return play(scene, tmp_path_factory.mktemp("honest"), log=print)

    return played


@pytest.mark.slow
@pytest.mark.parametrize("n_friends", [1, 3])
def test_honest_friends_are_checked_within_the_budget_and_all_their_work_counts(honest, n_friends):
    host, _, calls = honest(n_friends, SECONDS[n_friends])
    costs = [checks.tokens + checks.gate_tokens for _, checks in calls]
    rounds = [record for record in host.records if record.evidence.agreements]
    own = [miner.tokens for miner in answers_of(host.miner_hotkey, rounds)]
    assert "streaming" in map(kind_of, rounds)
    assert sum(costs[:20]) <= 0.1 * sum(own[:20])
    assert 0 < sum(costs) <= 0.1 * sum(own)
    assert all(miner.weight and not miner.unpaid for record in rounds for miner in record.miners if miner.admitted)
    assert not [*invariants.safety(host, epochs=0)]


@pytest.mark.slow
def test_random_checks_are_short_and_cost_their_share_and_follow_from_the_seed(honest):
    _, _, calls = honest(3, SECONDS[3])
    (config, gradients, seed), checks = calls[-2]
    friends = checks.agreements.keys()
    doubts = Doubts(agreement_limits=dict.fromkeys(friends, -np.inf))
    draw = partial(draw_friend_checks, config, doubts=doubts, is_alert=False)
    seeds = [replace(seed, round=number) for number in range(5000)]
    drawn = [draw(gradients, each) for each in seeds]
    (own,) = (each.issued.tokens for each in gradients if each.hotkey in checks.hosts)
    cost = np.mean([each.tokens + each.gate_tokens for each in drawn])
    assert cost == pytest.approx(mean_check_share(0.1) * own, rel=0.35)
    assert {len(each.drawn) for each in drawn} == {0, 2}
    assert 0 < max(each.gate_tokens for each in drawn) <= own / 2
    assert [draw(gradients[::-1], each) for each in seeds[:300]] == drawn[:300]


@pytest.mark.slow
def test_a_convicted_friend_is_audited_in_its_trial_but_not_for_the_order_that_it_still_had(honest):
    _, _, calls = honest(3, SECONDS[3])
    (config, gradients, seed), checks = calls[-2]
    friend, *_ = checks.agreements

    def is_audited(rounds_later):
        doubts = Doubts(suspected={friend}, convicted_in={friend: seed.round - rounds_later})
        return friend in draw_friend_checks(config, gradients, seed, doubts=doubts, is_alert=False).drawn

    assert [is_audited(1), is_audited(2)] == [False, True]


@pytest.mark.slow
def test_honest_friends_of_a_model_that_has_stalled_keep_their_orders_and_their_credit(flags, tmp_path):
    del flags["optimizer.name"], flags["optimizer.lr"]
    flags |= {"model.preset": "1x1x4x16x300", "round.streaming": "on", "direct": "on"}
    flags |= {"run.eval_windows": 8, "run.seed": 1}

    async def scene(world):
        host = world.machine("host", 64, link=4).train(flags)
        friends = [world.machine(f"speed-{speed}", 64 * speed).join(host) for speed in (1, 0.4)]
        await host.until(lambda: len(host.records) >= 120)
        await host.end()
        return host.records, friends

    records, friends = play(scene, tmp_path, seed=1, log=print)
    for friend in friends:
        answers = answers_of(friend.hotkey, records)
        assert min((record.evidence.agreements or {}).get(friend.hotkey, 1) for record in records) < 0
        assert why_idle(friend) is None
        assert Dropped.DISTRUSTED not in [miner.detail for miner in answers]
        assert answers[-1].work.total == sum(miner.tokens for miner in answers)


IN_CI = [(1, "flip", "true", 0), (1, "noise", "true", 20), (3, "noise", "false", 0), (3, "flip", "true", 20)]
CASES = [
    pytest.param(*case, marks=pytest.mark.slow(ci=case in IN_CI))
    for case in product((1, 3), ("noise", "flip"), ("true", "false"), (0, 20))
]


@pytest.mark.parametrize(("n_friends", "attack", "log", "honest_rounds"), CASES)
def test_a_harmful_friend_loses_its_weight_and_the_run_keeps_its_progress(
    run, library, honest, n_friends, attack, log, honest_rounds
):
    async def scene(world):
        host, friends = start(world, library, n_friends)
        await together(host, friends[-1], honest_rounds)
        corrupt(friends[-1], attack, log)
        first = len(host.records)
        return await progress(host, SECONDS[n_friends]), host.records[first:], friends

    kept, rounds, (*others, harmful) = run(scene)
    _, without_it, _ = honest(n_friends - 1, SECONDS[n_friends])
    answers = answers_of(harmful.hotkey, rounds)
    assert sum(miner.weight > 0 for miner in answers) <= 6
    assert (answers[-1].weight, answers[-1].detail) == (0, Dropped.DISTRUSTED)
    assert "audits" in why_idle(harmful)
    assert all(miner.weight for friend in others for miner in answers_of(friend.hotkey, rounds))
    assert kept >= KEPT * without_it


@pytest.mark.parametrize(
    ("job", "attack", "most_with_weight"),
    [
        pytest.param("toy", "noise", 2, marks=pytest.mark.slow(ci=False)),
        pytest.param("toy", "flip", 2, marks=pytest.mark.slow(ci=False)),
        pytest.param("nano", "noise", 3, marks=pytest.mark.slow),
        pytest.param("nano", "flip", 2, marks=pytest.mark.slow(ci=False)),
        pytest.param("nano", "noise in odd rounds", 2, marks=pytest.mark.slow),
        pytest.param("toy", "large noise with signal", np.inf, marks=pytest.mark.slow),
        pytest.param("lora", "noise", 2, marks=pytest.mark.slow(ci=False)),
        pytest.param("lora", "flip", 2, marks=pytest.mark.slow(ci=False)),
    ],
)
def test_a_short_run_keeps_its_progress_if_its_only_friend_turns_harmful(
    run, library, honest, job, attack, most_with_weight
):
    _, alone, _ = honest(0, SHORT, job)

    async def scene(world):
        host, (friend,) = start(world, library, 1, job)
        await together(host, friend, 20)
        corrupt(friend, attack, "true")
        first = len(host.records)
        return await progress(host, SHORT), host.records[first:], friend

    kept, rounds, harmful = run(scene)
    attacked = [record for record in rounds if record.round % 2 or "odd" not in attack]
    assert sum(miner.weight > 0 for miner in answers_of(harmful.hotkey, attacked)) <= most_with_weight
    assert kept >= KEPT * alone
