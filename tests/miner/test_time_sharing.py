"""How miners share their time among validators, each of which sends its next orders when all miners have answered."""

import random
from collections import Counter

import pytest

from fedgpt2.miner.eviction import Kept, surplus
from fedgpt2.miner.time_sharing import Turns

TICK = 0.1


def share(stakes, seconds, *, pause=0.5, miners=1, until=600.0, begins=None):
    """Return the rounds of each run; `seconds`: run -> those of its orders, give or take a tenth."""
    draw, rounds = random.Random(1), Counter()  # noqa: S311
    queues, working = [Turns() for _ in range(miners)], {}  # working: miner -> (run, end)
    lacking, ready = {run: set(range(miners)) for run in seconds}, dict.fromkeys(seconds, 0.0) | (begins or {})
    for now in (step * TICK for step in range(int(until / TICK))):
        for miner, turns in enumerate(queues):
            turns.stakes = stakes
            if miner in working and working[miner][1] <= now:
                run, _ = working.pop(miner)
                turns.end(now)
                lacking[run].remove(miner)
                if not lacking[run]:
                    rounds[run], lacking[run], ready[run] = rounds[run] + 1, set(range(miners)), now + pause
            for run in seconds:
                asks = ready[run] <= now and miner in lacking[run] and working.get(miner, [None])[0] != run
                if asks and turns.ask(run, now):
                    turns.begin(run, now)
                    working[miner] = run, now + seconds[run] * draw.uniform(0.9, 1.1)
    return [rounds[run] for run in seconds]


A, B, C = (("a", "run"), ("b", "run"), ("c", "run"))


@pytest.mark.slow
@pytest.mark.parametrize("stakes", [(1, 1, 1), (5, 3, 2), (4, 2, 1), (7, 2, 1)])
def test_rounds_follow_the_stakes(stakes):
    rounds = share(dict(zip("abc", stakes, strict=True)), {A: 5.0, B: 5.0, C: 5.0}, miners=3)
    assert [each / sum(rounds) for each in rounds] == pytest.approx([each / sum(stakes) for each in stakes], rel=0.2)
    assert sum(rounds) * 5.0 > 0.8 * 600


def test_large_orders_gain_no_time():
    large, small = share({}, {A: 60.0, B: 2.0}, pause=0.2, until=1200.0)
    assert large * 60.0 == pytest.approx(600, rel=0.15)
    assert small * 2.0 == pytest.approx(600, rel=0.2)


@pytest.mark.slow
def test_many_runs_gain_no_time_and_take_turns():
    *many, single = share({}, {("a", "1"): 2.0, ("a", "2"): 2.0, ("a", "3"): 2.0, B: 2.0})
    assert sum(many) == pytest.approx(single, rel=0.1)
    assert max(many) - min(many) <= 1


def test_the_time_that_a_miner_waits_for_a_validator_is_that_validators():
    turns = Turns()
    turns.stakes = {"a": 9.0, "b": 1.0}
    for run, now in ((A, 0.0), (B, 0.9)):
        assert turns.ask(run, now)
        turns.begin(run, now)
        turns.end(now + 0.9)
    assert next(now for now in range(2, 60) if turns.ask(B, float(now))) == 11  # nine times its own turn later


def test_a_turn_that_is_handed_over_does_not_begin_anew():
    turns = Turns()
    turns.begin(A, 0.0)
    turns.hand_over(B, 9.0)
    assert not turns.exceeds(10.0, 11.0)  # nobody waits
    assert not turns.ask(C, 11.0)
    assert turns.exceeds(10.0, 11.0)


def test_a_late_validator_has_saved_nothing_up():
    _, late = share({}, {A: 2.0, B: 2.0}, begins={B: 500.0})
    assert late == pytest.approx(25, abs=2)


def test_the_same_runs_stay_in_memory_if_not_all_fit():
    kept, found = {}, []
    for now, run in enumerate("abcd" * 5):
        found.append(kept.pop(run, None) is not None)
        kept = {key: each for key, each in kept.items() if key not in surplus(kept, run, now, budget=2)}
        kept[run] = Kept(run, 1, now)
        assert len(kept) <= 3
    assert sum(found[4:]) >= 8  # with the least recently used one dropped, none would be found


def test_ended_large_and_many_runs_go_first():
    others = {"ended": Kept("a", 1, 0.0), "large": Kept("b", 9, 1000.0), "small": Kept("c", 2, 1009.0)}
    others |= {f"own {number}": Kept("d", 2, 1000.0 + number) for number in range(3)}
    assert surplus(others, "d", 1010.0, budget=100) == ["ended", "own 0"]
    assert surplus(others, "d", 1010.0, budget=3) == ["ended", "large", "own 0", "own 1", "own 2"]
