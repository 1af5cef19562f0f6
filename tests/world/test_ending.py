"""Every cause of an end meets every pending duty, and nothing is lost or doubled."""

import signal
from unittest import mock

import pytest

import fedgpt2
from fedgpt2.validator.step.best_weights import BestWeights
from fedgpt2.validator.step.evaluation import Evaluation
from tests.support.platforms import needs_world
from tests.world import invariants
from tests.world.checked import add_follower, slow_uploads, steer_draws
from tests.world.subnet import WorldSubnet
from tests.world.test_exact_checks import credited, openings

pytestmark = [needs_world, pytest.mark.slow]

EVERY = 17  # rounds between two evaluations, each of which takes the host up to 70 s
SECOND = 2 * EVERY
EARLY_STOP = {"tokens": 0, "run.patience": 1, "run.eval_every": EVERY}
LENGTH = EARLY_STOP | {"rounds": SECOND, "run.patience": 3}


@pytest.fixture(autouse=True)
def _same_interrupt_handler():
    before = signal.getsignal(signal.SIGINT)
    yield
    signal.signal(signal.SIGINT, before)


def overfit(world):
    """Let each scheduled evaluation after the first find a worse loss; return the rounds whose evaluation has begun.

    The evaluation after a closing round finds the true loss, which is a new best and must not reopen the run.
    """
    begun = []
    compare = BestWeights.compare
    parts_of = Evaluation.parts_of

    def noted(best, at, *more):
        begun.append(at.round)
        return compare(best, at, *more)

    def raised(evaluation, *given):
        factor = 2 if begun[-1] > EVERY and begun[-1] % EVERY == 0 else 1
        return tuple(factor * part for part in parts_of(evaluation, *given))

    world.patches.enter_context(mock.patch.object(BestWeights, "compare", noted))
    world.patches.enter_context(mock.patch.object(Evaluation, "parts_of", raised))
    return begun


async def with_pending_duties(host, friend, wanted):
    """Play until just before the second evaluation. From there on, each of the friend's answers opens a check."""
    assert await host.until(lambda: len(host.records) >= SECOND - 4, 900)
    wanted += [friend.hotkey] * 8
    assert await host.until(lambda: len(host.records) >= SECOND - 1, 100)
    assert invariants.unsent_tokens(host.records)[friend.hotkey]
    assert any(line.at_stake for line in fedgpt2.open_run(host.folder).ranking())


async def send(machine, signals):
    """Send the `signals` to the program of `machine`, three seconds apart."""
    for number in signals:
        if number == signal.SIGKILL:
            await machine.kill()
        else:
            signal.raise_signal(number)
            await machine.wait(3)


def has_said(machine, words):
    return any(words in line for line in machine.lines)


def weights_in(folder):
    """Return the weights of an export, or of the models in a friend's folder, without those that were replaced."""
    files = [*folder.glob("model.safetensors"), *folder.glob("*/model.safetensors")]
    return [file.read_bytes() for file in sorted(files)]


@pytest.mark.parametrize(
    ("end", "moment", "events"),
    [
        pytest.param(LENGTH, None, [], id="length"),
        pytest.param(EARLY_STOP, None, [], id="early stop"),
        pytest.param(EARLY_STOP, "evaluation", [signal.SIGINT], id="Ctrl-C"),
        pytest.param(EARLY_STOP, "evaluation", [signal.SIGTERM], id="SIGTERM"),
        pytest.param(LENGTH, "evaluation", [signal.SIGINT], id="Ctrl-C in the last round"),
        pytest.param(EARLY_STOP, "early stopping", [signal.SIGTERM], id="SIGTERM in an early stop"),
        pytest.param(EARLY_STOP, "evaluation", [signal.SIGTERM, signal.SIGKILL], id="kill soon after SIGTERM"),
        pytest.param(LENGTH, "evaluation", [signal.SIGKILL], id="kill in the last round"),
        pytest.param(EARLY_STOP, "early stopping", [signal.SIGKILL], id="kill in the closing round"),
        pytest.param(EARLY_STOP, "evaluating its weights", [signal.SIGKILL], id="kill in the last evaluation"),
        pytest.param(EARLY_STOP, "sending the model", [signal.SIGKILL], id="kill in the delivery"),
    ],
)
def test_an_end_with_unsent_steps_an_open_check_a_long_evaluation_and_a_waiting_friend(run, flags, end, moment, events):
    flags |= end | {"run.eval_windows": 208, "round.streaming": "on"}
    flags |= {"ranking.proof": "exact", "validator.share_model": True}
    is_killed = signal.SIGKILL in events
    is_interrupted = moment == "evaluation" and end is EARLY_STOP

    async def scene(world):
        evaluated = overfit(world)
        wanted = steer_draws(world)
        slow_uploads(world, 20)
        host = world.machine("host", 32)
        host.takes_signals = True
        host.train(flags, exports=True)
        friend = world.machine("friend", 32).join(host)

        await with_pending_duties(host, friend, wanted)
        if moment == "evaluation":
            assert await host.until(lambda: SECOND in evaluated, 100)
            await host.wait(10)
            assert host.records[-1].round < SECOND
        elif moment:
            assert await host.until(lambda: has_said(host, moment), 300)
        await send(host, events)
        if events == [signal.SIGTERM, signal.SIGKILL]:
            assert max(fedgpt2.open_run(host.folder).checkpoints) >= SECOND

        if not is_killed:
            await host.wait(400)
            assert not host.runs
            assert not invariants.unsent_tokens(host.records).total()
            assert weights_in(friend.folder / "models") == weights_in(host.folder / "export") != []
            assert fedgpt2.open_run(host.folder).finished is not is_interrupted
        await host.train(flags, exports=True).wait(900)
        assert not host.runs
        head = fedgpt2.open_run(host.folder).head
        await host.train(flags, exports=True).wait(60)
        assert not host.runs
        assert fedgpt2.open_run(host.folder).head == head
        return host, friend

    host, friend = run(scene)
    stored = fedgpt2.open_run(host.folder)
    records = list(stored.records())
    assert stored.finished
    if is_interrupted:
        assert len(records) > SECOND + EVERY
    else:
        assert len(records) == SECOND + (end is EARLY_STOP)  # the closing round
    assert is_killed or not invariants.unsent_tokens(records).total()
    assert not [*invariants.safety(host, epochs=None)]
    assert credited(host, friend) == 1
    assert not any(line.at_stake for line in stored.ranking())
    assert openings(host, friend)[-1].cosine > 0.999
    assert weights_in(friend.folder / "models") == weights_in(host.folder / "export") != []


def test_after_an_early_stop_leader_and_follower_pay_a_miner_whose_last_answer_is_drawn(run, streaming):
    async def scene(world):
        overfit(world)
        wanted = steer_draws(world)
        flags = streaming | EARLY_STOP
        follow = add_follower(world, flags)
        subnet = WorldSubnet(world, tempo=30)
        validator = subnet.validate(world.machine("validator", 1e4, link=4), flags)
        follower = follow(validator)
        miners = [subnet.mine(world.machine(name, 64), {"data.source": flags["data.source"]}) for name in "ab"]
        assert await validator.until(lambda: len(validator.records) >= SECOND - 2, 300)
        wanted += [miners[0].hotkey] * 8
        await validator.wait(4 * subnet.epoch_seconds)
        assert not validator.runs
        paid = subnet.paid()
        await subnet.validate(validator, flags).wait(subnet.epoch_seconds)
        assert not validator.runs
        return validator, follower, [paid[each.hotkey] for each in miners]

    validator, follower, (drawn, other) = run(scene)
    assert len(validator.records) == SECOND + 1
    assert validator.records[-1].evidence.draws
    assert drawn == pytest.approx(other, rel=0.1)
    assert drawn > 0
    for each in (validator, follower):
        assert fedgpt2.open_run(each.folder).finished
        assert not any(line.at_stake for line in fedgpt2.open_run(each.folder).ranking())
