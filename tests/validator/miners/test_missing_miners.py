"""The step is taken with those who answered, as long as most of them must be honest."""

import asyncio
from dataclasses import replace

import pytest

from fedgpt2.errors import NetworkError, Reason
from fedgpt2.validator.followers.replay import terms_of
from tests.support.waiting import FOREVER
from tests.validator.conftest import MINERS, answer, gone, noisy, with_settings
from tests.validator.miners.test_collector import REFUSED, Miners, collect, fails, link  # noqa: F401
from tests.validator.rounds import run_whole_round

LATE = fails(NetworkError(Reason.LATE, "no answer by the deadline"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("own", "answering", "others", "f", "applied"),
    [
        (1, 3, gone, 1, True),
        (1, 2, gone, 0, True),
        (1, 2, LATE, 0, True),
        (0, 2, LATE, 1, False),
        (0, 2, gone, 1, False),
        (1, 1, LATE, 0, True),
        (2, 2, gone, 0, True),
    ],
)
async def test_of_four_miners_the_operators_own_count_as_honest(running, config, own, answering, others, f, applied):
    behaviours = {hotkey: noisy(place) if place < answering else others for place, hotkey in enumerate(MINERS[:4])}
    with running(with_settings(config, aggregation={"rule": "default"}), behaviours) as run:
        for hotkey in MINERS[:own]:
            running.links[hotkey].miner = replace(running.links[hotkey].miner, own=True)
        record = await run_whole_round(run, 1)
    assert (record.f, record.applied) == (f, applied)
    assert terms_of(record, "default").f == f  # the check that followers make


@pytest.mark.parametrize(("overdue", "admitted"), [((), True), (MINERS[2:], False)])
async def test_a_streaming_round_gives_a_second_period_only_once(collect, virtual_clock, overdue, admitted):  # noqa: F811
    async with Miners(link(0), link(1), link(2, seconds=1.3), link(3, seconds=FOREVER)) as miners:
        results, _ = await collect(miners, deadline=FOREVER, brief=True, usual=0.7, overdue=overdue)
    assert [result.received is not None for result in results] == [True, True, admitted, False]


@pytest.mark.parametrize(("next_period", "admitted"), [(3.0, True), (0.5, False)])
async def test_an_overdue_miner_is_awaited_while_others_have_data(collect, virtual_clock, next_period, admitted):  # noqa: F811
    """In seeded group 137, the period fell to a half while a newcomer was late, and the host was idle."""
    async with Miners(link(0), link(1), link(2, seconds=1.8)) as miners:
        limit = {"brief": True, "usual": 3.0, "overdue": MINERS, "next_period": next_period}
        results, _ = await collect(miners, deadline=FOREVER, **limit)
    assert [result.received is not None for result in results] == [True, True, admitted]


async def test_a_miner_that_keeps_missing_gets_no_overtime(collect, virtual_clock):  # noqa: F811
    async with Miners(link(0), link(1), link(2, seconds=1.95)) as miners:
        results, _ = await collect(miners, deadline=FOREVER, brief=True, usual=1.6, overdue=MINERS, failing=MINERS)
    assert [result.received is not None for result in results] == [True, True, False]


class WatchedLink:
    """A miner that has the weights and its answer after `seconds`; until then it has been silent for `rounds`."""

    def __init__(self, seconds, rounds):
        self.miner = link(2).miner
        self.cancel = link(2).cancel
        self.seconds = seconds
        self.rounds = rounds

    async def offer(self, issued, blobs, traffic, lease):
        traffic.gone = lambda _usual, allowed: REFUSED if self.rounds > allowed else None
        await asyncio.sleep(self.seconds)
        return answer(issued).received


@pytest.mark.parametrize(
    ("silent_rounds", "limit", "admitted"),
    [
        (0.0, {"usual": 0.9}, True),
        (1.5, {"usual": 0.9}, False),
        (0.0, {"usual": 3.0, "joining": MINERS[2:]}, True),
        (0.0, {"usual": 3.0, "joining": MINERS[2:], "overdue": MINERS[2:]}, False),
    ],
    ids=["slow", "silent", "returning", "downloading"],
)
async def test_only_a_slow_miner_may_keep_the_others_idle(collect, virtual_clock, silent_rounds, limit, admitted):  # noqa: F811
    async with Miners(link(0), link(1), WatchedLink(1.6, silent_rounds)) as miners:
        results, _ = await collect(miners, deadline=FOREVER, brief=True, **limit)
    assert (results[-1].received is not None) == admitted
