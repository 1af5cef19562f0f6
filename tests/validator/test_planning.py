"""Planned orders, schedules in tokens and checkpoints by time, in the rounds of a validator."""

import time
from dataclasses import replace
from functools import partial

import pytest

from fedgpt2.config import Checkpoint, Run
from fedgpt2.config.defaults import resolve
from fedgpt2.errors import NetworkError, Reason
from fedgpt2.network.link.interface import OrderResult
from fedgpt2.reporting.observe.lines import Lines, plan_line
from fedgpt2.run import checkpoints
from fedgpt2.run.write_budget import WriteBudget
from fedgpt2.validator.miner_knowledge import read_rounds
from fedgpt2.validator.run_summary import run_start
from fedgpt2.validator.training_loop import run_rounds

from .conftest import MINERS, answer, with_settings


@pytest.fixture
def planned(config):
    """Settings with planned orders of together at most 24 to 48 windows, and no checkpoint before round 100."""
    run = Run(dir=config.run.dir, eval_windows=2, score_windows=1)
    groups = {"data": {"windows": 0}, "optimizer": {"batch": 48 * 16}, "ranking": {"rule": "off"}}
    return resolve(with_settings(config, run=run, checkpoint=Checkpoint(every=100), **groups))


def paced(seconds, value=1e-3):
    """A miner that needs so many seconds for a window, by the times that its link reports."""

    def behaviour(issued):
        result = answer(issued, value)
        result.traffic.described = result.traffic.sent + seconds * issued.order.n_windows
        result.traffic.received = result.traffic.described + 0.1
        return result

    return behaviour


def two(first, second):
    return {MINERS[0]: paced(first), MINERS[1]: paced(second, 2e-3)}


async def train(running, config, miners):
    """Start or resume a run; returns its records, and the lines that it printed."""
    lines = []
    with running(config, miners) as run:
        ledger = run.directory.ledger
        run, done = replace(run, workload=read_rounds(config, ledger)[1]), ledger.last_round()
        observer = Lines(lines.append)
        observer.started(start_of(run, done))
        await run_rounds(run, done, observer, first_pause=1e-4)
        await run.collector.close()
        return list(run.directory.ledger.records()), lines


def start_of(run, done):
    """The start of a run, without the time that fitting simple models takes."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("fedgpt2.validator.run_summary._SMALL_PAGES", 0)
        return run_start(run, (), done)


def orders(records):
    return [[miner.tokens // 16 for miner in record.miners] for record in records]


@pytest.mark.slow
async def test_a_faster_miner_gets_more_text_and_the_console_says_so(running, planned):
    records, lines = await train(running, replace(planned, rounds=6), two(0.03, 0.01))
    assert orders(records)[0] == [8, 8]
    assert orders(records)[-1][1] == pytest.approx(3 * orders(records)[-1][0], abs=3)
    (last,) = [line for line in lines if line.startswith("round 5/6")]
    assert all(part in last for part in ("tokens/s", "left"))
    least, most = (miner.tokens for miner in records[4].miners)
    assert f"{least:,} to {most:,} tokens and computes" in plan_line(records[4])
    assert sum("a larger --optimizer.batch" in line for line in lines) == 1


@pytest.mark.slow
async def test_rounds_that_were_taken_back_have_the_same_orders_again(running, planned):
    first, _ = await train(running, replace(planned, rounds=4), two(0.03, 0.01))
    again, _ = await train(running, replace(planned, rounds=4), two(0.01, 0.03))
    assert again[0].attempt > first[0].attempt
    assert [record.model for record in again] == [record.model for record in first]
    other, _ = await train(running, with_settings(planned, rounds=4, optimizer={"batch": 50 * 16}), two(0.01, 0.03))
    assert orders(other)[-1][0] > orders(other)[-1][1]


@pytest.mark.slow
async def test_tokens_end_a_run_and_a_longer_one_announces_its_learning_rate(running, planned):
    config = with_settings(planned, rounds=0, tokens=2000, checkpoint={"every": 1}, optimizer={"warmup_tokens": 100})
    records, _ = await train(running, config, two(0.01, 0.01))
    assert 2000 <= sum(record.tokens for record in records) < 2000 + 2 * 16
    assert records[-1].val_loss is not None
    same, lines = await train(running, config, two(0.01, 0.01))
    assert len(same) == len(records)
    assert any("nothing to do" in line and "--tokens" in line for line in lines)

    longer, lines = await train(running, replace(config, tokens=4000), two(0.01, 0.01))
    assert longer[len(records)].lr > 3 * records[-1].lr
    assert any("learning rate rises" in line and f"--optimizer.horizon {len(records)} " in line for line in lines)

    low = with_settings(config, tokens=5000, optimizer={"horizon": len(longer)})
    last, lines = await train(running, low, two(0.01, 0.01))
    assert max(record.lr for record in last[len(longer) :]) <= longer[-1].lr
    (about_rate,) = (line for line in lines if "learning rate" in line)
    assert about_rate.startswith("--optimizer.horizon")
    assert f"{last[len(longer)].lr:.2e}" in about_rate


async def test_an_order_that_the_text_cannot_fill_gets_a_notice(running, config):
    by_slots = partial(running, knows_epochs=False)
    records, lines = await train(by_slots, with_settings(config, rounds=2, data={"windows": 5000}), two(0.0, 0.0))
    assert max(orders(records)[0]) < 5000
    assert sum("5000 sequences" in line and "--data.max_slots" in line for line in lines) == 1


async def test_orders_that_no_miner_finishes_become_smaller(running, planned):
    def slow(issued):
        if issued.order.n_windows > 2:
            return OrderResult(issued, failure=NetworkError(Reason.LATE, "no answer by the deadline"))
        return answer(issued)

    records, _ = await train(running, replace(planned, rounds=1), {MINERS[0]: slow})
    assert orders(records) == [[2]]


@pytest.mark.slow(ci=False)
async def test_waiting_for_a_checkpoint_is_booked_as_that(running, planned, monkeypatch):
    save, due = checkpoints.save, iter([False, True, False, False])
    monkeypatch.setattr(WriteBudget, "due", lambda *_: next(due))
    monkeypatch.setattr(checkpoints, "save", lambda *given: time.sleep(2.0) or save(*given))
    records, _ = await train(running, with_settings(planned, rounds=4, checkpoint={"every": 0}), two(0.01, 0.01))
    assert [record.seconds.checkpoint >= 2.0 for record in records] == [False, True, False, False]
    assert records[2].seconds.checkpoint_wait > 1.0 > records[2].seconds.receive
    assert records[1].seconds.checkpoint_wait == records[3].seconds.checkpoint_wait == 0.0
