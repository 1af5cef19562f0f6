"""Rounds that burn, and outages: what is not committed, who is asked again, and when a run ends for it."""

import json
import time
from dataclasses import replace
from functools import partial

import pytest

from fedgpt2.errors import CorpusError, EmptyShareError, NetworkError, NoMinersError, Reason, Refused
from fedgpt2.network.link.interface import OrderResult, Traffic
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.validator import training_loop
from fedgpt2.validator.audit.measuring import Meter
from fedgpt2.validator.miners.outage import NoGradientError, Outage
from tests.support.records import miner_record, round_record
from tests.validator.conftest import MINERS, FailingCorpus, answer, gone, nan, noisy, order_book, with_settings

ASLEEP = Refused(Reason.LATE, "no answer by the deadline")
CLOCK = Refused(Reason.STALE_REQUEST, "request is 60.0 s old; check both clocks")
OTHER_TEXT = Refused(Reason.WRONG_MANIFEST, "source: text in the manifest, sample here")
OTHER_PIN = Refused(Reason.UNKNOWN_CALLER, "5C is not among the callers of this axon")


NOW = 1_800_000_000  # Unix time

run_rounds = partial(training_loop.run_rounds, first_pause=1e-4)


@pytest.fixture
def config(config, monkeypatch):
    """Settings of two quick rounds; the calendar stands still."""
    monkeypatch.setattr(time, "time", lambda: float(NOW))
    return with_settings(config, rounds=2, ranking={"rule": "off"}, run={"eval_every": 9, "eval_windows": 1})


class Notices(Observer):
    """What a run says of itself."""

    def __init__(self):
        self.lines = []

    def notice(self, line):
        self.lines.append(line)


class Miner:
    """A miner that fails some of its orders, counted from 0."""

    def __init__(self, failure, orders):
        self.failure, self.orders, self.asked = failure, orders, []

    def __call__(self, issued):
        self.asked.append((issued.order.round, issued.order.attempt))
        fails = len(self.asked) - 1 in self.orders
        return OrderResult(issued, failure=self.failure) if fails else answer(issued)


def committed(run):
    return [(record.round, record.miners[0].status) for record in run.directory.ledger.records()]


DONE = [(1, "admitted"), (2, "admitted")]


@pytest.mark.slow
@pytest.mark.parametrize("failure", [ASLEEP, CLOCK, NetworkError(Reason.CUT_OFF)], ids=lambda each: each.reason)
async def test_rounds_that_burn(running, config, failure):
    """A round without a gradient is not committed, does not count, and is said once."""
    miner, said = Miner(failure, {0, 1, 2, 4, 5, 6}), Notices()
    with running(config, {MINERS[0]: miner}) as run:
        assert await run_rounds(run, 0, said) is None
        assert committed(run) == DONE
        assert run.training.optimizer.steps == 2
    for number, line in enumerate(said.lines, 1):
        assert line.startswith(f"round {number}: no gradient from 1 miner ({failure}); ")
        assert line.endswith("; asking again")
    assert len(said.lines) == 2
    assert {attempt for _, attempt in miner.asked} == {0}  # the miner may still have its answer


@pytest.mark.parametrize(("failure", "done"), [(OTHER_TEXT, 0), (OTHER_PIN, 1)], ids=["text", "pin"])
async def test_refusals_that_cannot_clear_end_the_run(running, config, failure, done):
    miner = Miner(failure, range(2 * done, 1000))
    with running(config, {MINERS[0]: miner, MINERS[1]: miner}) as run:
        with pytest.raises(NoGradientError, match=f"{failure.reason}: .*; (give|start) "):
            await run_rounds(run, 0, Notices())
        assert run.directory.ledger.last_round() == done
        assert "evaluation_key" not in json.loads((run.directory.path / "config.json").read_text())


async def test_one_miner_cannot_end_the_run_of_others_that_are_away(running, config):
    liar = Miner(OTHER_TEXT, range(1, 4))
    with running(config, {MINERS[0]: liar, MINERS[1]: answer}) as run:
        run.collector.disconnect(running.links[MINERS[1]].miner.axon, "away")
        assert await run_rounds(run, 0, Notices()) is None
        assert committed(run) == DONE


@pytest.mark.parametrize("behaviour", [nan, gone], ids=["nan", "gone"])
async def test_a_run_that_never_took_a_step_gives_up_after_wait_seconds(running, config, behaviour):
    with running(with_settings(config, axons={"wait_seconds": 0.05}), {MINERS[0]: behaviour}) as run:
        with pytest.raises(NoGradientError, match="no gradient from 1 miner"):
            await run_rounds(run, 0, Notices())
        assert run.directory.ledger.last_round() == 0


async def test_a_new_run_waits_while_a_miner_receives_the_weights(running, config):
    """Over a slow link that may take several rounds; bytes that have arrived are kept."""
    asked = []

    def slow(issued):
        asked.append(issued.order.attempt)
        time.sleep(0.06)
        unfinished = OrderResult(issued, failure=NetworkError(Reason.TIMED_OUT), traffic=Traffic(bytes_down=9 << 20))
        return unfinished if len(asked) < 4 else answer(issued)

    with running(with_settings(config, axons={"wait_seconds": 0.05}, rounds=1), {MINERS[0]: slow}) as run:
        await run_rounds(run, 0, Notices())
        assert run.directory.ledger.last_round() == 1
    assert asked == [0] * 4


async def test_a_restored_backup_asks_under_a_higher_attempt(running, config):
    """Its miners have journals, as `miner.journal` keeps them."""
    newest, said = [(37, 12)], Notices()

    def remembers(issued):
        if issued.order.sequence <= newest[-1]:
            return OrderResult(issued, failure=Refused(Reason.STALE_ORDER, "older than the newest"))
        newest.append(issued.order.sequence)
        return answer(issued)

    def other(issued):
        return answer(issued, 2e-3)

    with running(config, {MINERS[0]: remembers}) as run:
        await run_rounds(run, 0, said)
        assert committed(run) == DONE
    assert newest[1:] == [(NOW, 1), (NOW, 2)]
    assert len(said.lines) == 1
    with running(with_settings(config, rounds=4), {MINERS[1]: other, MINERS[0]: remembers}) as run:
        newest.append((NOW, 9))
        await run_rounds(run, 2, said)
        assert [len([m for m in r.miners if m.admitted]) for r in run.directory.ledger.records()][2:] == [1, 2]


async def test_a_round_that_cannot_be_judged_ends_the_run_and_spoils_no_checkpoint(running, config):
    """The miners compute the next round meanwhile, which must not take the failure for an outage of its own."""

    class Broken(Meter):
        def measure(self, measured):
            if measured.seed.round == 2:
                raise CorpusError("no page 7")
            return super().measure(measured)

    config = with_settings(config, rounds=4, checkpoint={"every": 9}, ranking={"audits": 0})
    with running(config, {hotkey: noisy(i) for i, hotkey in enumerate(MINERS[:3])}) as run:
        run.training.meter = Broken(config, run.training.weights, run.training.optimizer)
        with pytest.raises(CorpusError, match="no page 7"):
            await run_rounds(run, 0, Notices())
        assert run.directory.ledger.last_round() == 1
        run.directory.save_last(run.training, 2)
        assert run.directory.ledger.checkpoints() == []  # the weights are those after round 2


async def test_a_miner_that_knows_a_higher_attempt_is_soon_back(running, config):
    asked = []

    def ahead(issued):
        asked.append(issued.order.attempt)
        if issued.order.attempt < 20:
            return OrderResult(issued, failure=Refused(Reason.STALE_ORDER, "older than the newest"))
        return answer(issued, 2e-3)

    with running(with_settings(config, rounds=7), {MINERS[0]: answer, MINERS[1]: ahead}) as run:
        await run_rounds(run, 0, Notices())
    assert asked == [0, *[NOW] * 6]


async def test_who_is_suspended_is_asked_where_nobody_else_answers(running, config):
    with running(with_settings(config, rounds=1), {MINERS[0]: answer, MINERS[1]: gone}) as run:
        for number in (-1, 0):
            miners = [miner_record(MINERS[0], reason="late"), miner_record(MINERS[1])]
            run.membership.add(round_record(number, miners), 1.0)
        await run_rounds(run, 0, Notices())
        (record,) = run.directory.ledger.records()
    assert [miner.status for miner in record.miners] == ["admitted", "failed"]


async def test_an_outage_does_not_end_the_run(running, config, monkeypatch):
    """No miner for a while, then no text: the run waits, and says so once each."""
    tries, said = {"miner": 0, "text": 0}, Notices()

    def unreachable(number):
        tries["text"] += number == 2
        if number == 2 and tries["text"] < 5:
            raise CorpusError("the hub cannot be reached")

    with running(config, {MINERS[0]: answer}) as run:
        present, link = run.collector.present, running.links[MINERS[0]]

        async def away(at_least):
            tries["miner"] += 1
            if tries["miner"] == 2:
                run.collector.disconnect(link.miner.axon, "away")
            if tries["miner"] == 6:
                run.collector.connect(link)
            return await present(at_least)

        monkeypatch.setattr(run.collector, "present", away)
        await run_rounds(replace(run, corpus=FailingCorpus(run.corpus, unreachable)), 0, said)
        assert committed(run) == DONE
    assert said.lines == [
        "no miner answered within 0 s (127.0.0.1:9000: away); start miners first; asking again",
        "the hub cannot be reached; asking again",
    ]


async def test_an_outage_ends_the_run_after_give_up_seconds(running, config):
    config = with_settings(config, run={"give_up_seconds": 0.05})
    with running(config, {MINERS[0]: answer}) as run:
        await run_rounds(replace(run, config=replace(config, rounds=1)), 0, Notices())
        run.collector.disconnect(running.links[MINERS[0]].miner.axon, "away")
        with pytest.raises(NoMinersError):
            await run_rounds(run, 1, Notices())
        assert run.directory.ledger.last_round() == 1


async def test_text_that_has_run_out_ends_the_run(running, config, corpus):
    def empty(_round):
        raise EmptyShareError("no windows")

    text = FailingCorpus(corpus, empty)
    with (
        running(config, {MINERS[0]: answer}, knows_epochs=False) as run,
        pytest.raises(EmptyShareError, match=r"lower --data\.span"),
    ):
        await run_rounds(replace(run, corpus=text, orders=order_book(text, config)), 0, Notices())


def test_pauses_double_up_to_four_seconds_and_end_with_the_time_limit(config):
    said, error, now, pauses = [], NoMinersError("nobody"), 100.0, []
    outage = Outage(with_settings(config, run={"give_up_seconds": 13}), said.append, began=now, stepped=True)
    while now < 113.0:
        pauses.append(outage.pause_after(error, now=now, miners=1))
        now += pauses[-1]
    assert (pauses, len(said)) == ([1.0, 2.0, 4.0, 4.0, 2.0], 1)
    with pytest.raises(NoMinersError):
        outage.pause_after(error, now=now, miners=1)
