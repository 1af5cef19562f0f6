"""What a run that goes on remembers of the rounds of its ledger, and that nobody waits for it."""

import asyncio
import threading
from functools import partial

import numpy as np
import pytest
import torch

from fedgpt2.config import Axons, Wallet
from fedgpt2.errors import RunDirectoryError
from fedgpt2.event_loop import Stop
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.validator import miner_knowledge, program
from fedgpt2.validator.context import build_context
from fedgpt2.validator.ranking.table import Table
from fedgpt2.validator.step import evaluation
from fedgpt2.validator.step.training_state import Buffers
from tests.support.records import edit_entry
from tests.support.waiting import FOREVER, TIMEOUT

from .conftest import MINERS, SIGNER, answer, gone, run_row, with_settings, wrong_order

RULES = pytest.mark.parametrize("rule", ["verified", "off"])


@pytest.mark.slow
@RULES
async def test_the_ranking_goes_on_to_the_bit(running, opened, config, corpus, rule):
    config = with_settings(config, ranking={"rule": rule})
    with running(config, {MINERS[0]: answer, MINERS[1]: wrong_order, MINERS[2]: gone}) as run:
        for number in (1, 2, 3):
            await run_row(run, number, 0)
        live = run.ranking.table
    with opened(config) as (directory, training, _):
        past = build_context(
            config,
            directory=directory,
            buffers=Buffers(training),
            corpus=corpus,
            signer=SIGNER,
            collector=None,
            report=None,
            stop=Stop(),
        )
    assert past.ranking.table == live
    assert (past.membership, past.gain) == (run.membership, run.gain)


@pytest.mark.slow
@RULES
async def test_a_restart_reads_no_rounds_before_the_newest_summary(running, opened, config, corpus, monkeypatch, rule):
    config = with_settings(config, ranking={"rule": rule})
    monkeypatch.setattr(miner_knowledge, "_EVERY", 2)
    with running(config, {MINERS[0]: answer, MINERS[1]: wrong_order, MINERS[2]: gone, MINERS[3]: answer}) as run:
        for number in (1, 2, 3):
            await run_row(run, number, 0)
        ledger = run.directory.path / "ledger.sqlite"
    edit_entry(ledger, 1, lambda _body: "damaged")
    with opened(config) as (directory, training, _):
        past = build_context(
            config,
            directory=directory,
            buffers=Buffers(training),
            corpus=corpus,
            signer=SIGNER,
            collector=None,
            report=None,
            stop=Stop(),
        )
        assert past.ranking == run.ranking
        assert (past.membership, past.gain) == (run.membership, run.gain)
        assert past.workload.__dict__ == run.workload.__dict__
        monkeypatch.setattr(miner_knowledge, "_VERSION", (0, 0))
        with pytest.raises(RunDirectoryError, match="record of round 1 is damaged"):  # another version reads all rounds
            build_context(
                config,
                directory=directory,
                buffers=Buffers(training),
                corpus=corpus,
                signer=SIGNER,
                collector=None,
                report=None,
                stop=Stop(),
            )


async def test_summaries_are_removed_with_their_checkpoints(running, config, monkeypatch):
    config = with_settings(config, checkpoint={"every": 1, "keep": 2})
    monkeypatch.setattr(miner_knowledge, "_EVERY", 1)
    with running(config, {MINERS[0]: answer}) as run:
        for number in (1, 2, 3):
            await run_row(run, number, 0)
        assert run.directory.ledger._db.rows("SELECT round FROM summaries") == [(2,), (3,)]


async def test_a_restart_ranks_with_the_same_precision(running, opened, config, monkeypatch):
    monkeypatch.setattr(evaluation, "native_precision", lambda _device: "fp32")
    with running(config, {miner: partial(answer, value=1e-3 * i) for i, miner in enumerate(MINERS[:3], 1)}) as run:
        await run_row(run, 1, 0)
    monkeypatch.setattr(evaluation, "native_precision", lambda _device: "bf16")  # measured while the machine is busy
    with opened(config) as (_, training, _):
        training.evaluation.gradient(training.weights, np.zeros((1, 17), np.uint16))
        assert training.evaluation.precision == "fp32"


async def test_rounds_that_were_taken_back_are_forgotten(running, opened, config, corpus):
    config = with_settings(config, checkpoint={"every": 5})
    with running(config, {MINERS[0]: answer}) as run:
        await run_row(run, 1, 0)
    with opened(config) as (directory, training, _):
        past = build_context(
            config,
            directory=directory,
            buffers=Buffers(training),
            corpus=corpus,
            signer=SIGNER,
            collector=None,
            report=None,
            stop=Stop(),
        )
        assert past.ranking.table == Table()


async def test_a_validator_that_still_remembers_is_stopped_at_once(config, words, tmp_path, monkeypatch):
    began, release, stop = threading.Event(), threading.Event(), Stop()

    def long(*parts, **how):
        began.set()
        release.wait(FOREVER)
        return build_context(*parts, **how)

    monkeypatch.setattr("fedgpt2.validator.startup.build_context", long)
    monkeypatch.setattr(program, "prepare", lambda device, threads: torch.device(device))
    config = with_settings(
        config,
        axons=Axons(addresses=("1",)),
        wallet=Wallet(path=str(tmp_path)),
        data={"source": f"text:{words}", "cache": str(tmp_path)},
    )
    running = asyncio.create_task(program.lead(config, stop, Observer()))
    assert await asyncio.to_thread(began.wait, TIMEOUT)
    stop.set()
    try:
        assert await asyncio.wait_for(running, TIMEOUT) is False
    finally:
        release.set()
