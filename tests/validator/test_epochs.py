"""`--epochs` through the validator's own loop, ledger and checkpoints, with scripted miners."""

import json
import random
from collections import Counter
from dataclasses import replace

import pytest

from fedgpt2.config import Aggregation, Checkpoint, Data, Model, Optimizer, Ranking, Round, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.data.sampler import within
from fedgpt2.data.sources import divide, open_source
from fedgpt2.event_loop import Stop
from fedgpt2.network.link.interface import Traffic
from fedgpt2.protocol.deal import Range
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.system.storage.buffer_pools import MemoryPool
from fedgpt2.validator.context import build_context
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.settings_from_data import with_epochs, with_steps
from fedgpt2.validator.step.training_state import Buffers
from fedgpt2.validator.training_loop import run_rounds
from tests.validator.conftest import SIGNER, connected, gone, nan, noisy


@pytest.fixture
def corpus(corpus, tmp_path):
    lines = [json.dumps({"text": f"Line {number} of 500, in order."}) for number in range(500)]
    (tmp_path / "a.jsonl").write_text("\n".join(lines))
    data = Data(source=str(tmp_path / "a.jsonl"), cache=str(tmp_path / "cache"), seq_len=16, max_slots=20)
    return divide(open_source(data), data, 16, 1, tokenizer=corpus.tokenizer, shuffled=True)


@pytest.fixture
def one_epoch(config, corpus, short_samples):
    config = replace(
        config,
        rounds=0,
        epochs=1,
        data=Data(seq_len=16, max_slots=20),
        round=Round(overlap=False),
        aggregation=Aggregation(gate=False),
        ranking=Ranking(rule="off"),
        checkpoint=Checkpoint(every=2),
        run=replace(config.run, eval_every=1000),
        optimizer=replace(config.optimizer, batch=1024, first_batch=1024, name="sgd"),
    )
    return with_epochs(resolve(config), corpus)


class Between(Observer):
    def __init__(self, act):
        self.round_done = act


async def train(opened, config, corpus, behaviours, change=lambda ctx, links: None):
    """Start the validator until the run is over; return how often each sequence was in a step, and the records."""
    orders = {}
    while True:
        with opened(config) as (directory, training, done):
            collector = Collector(SIGNER, directory.outbox, MemoryPool().lease, lambda line: None)
            links = connected(collector, behaviours)
            report = corpus.report_batch(directory.key, 2)
            ctx = build_context(
                config,
                directory=directory,
                buffers=Buffers(training),
                corpus=corpus,
                signer=SIGNER,
                collector=collector,
                report=report,
                stop=Stop(),
            )
            observer = Between(lambda record, ctx=ctx, links=links: change(ctx, links))
            unfinished = await run_rounds(ctx, done, observer, first_pause=0.0)
            await collector.close()
            orders |= {issued.work_id: issued.order for link in links for issued in link.orders}
            records = list(directory.ledger.records())
        if unfinished is None:  # else the rounds since the last checkpoint are lost, as after a crash
            used = [
                orders[each.work_id] for record in records for each in record.miners if each.admitted and record.applied
            ]
            return Counter(row.tobytes() for order in used for row in corpus.batch(order.assignment).tokens), records


def every_sequence(corpus):
    return Counter(row.tobytes() for row in corpus.sequences([Range(0, 0, corpus.count_epoch())]).tokens)


@pytest.mark.slow
@pytest.mark.parametrize(
    "miners", [n if n in (1, 4) else pytest.param(n, marks=pytest.mark.slow(ci=False)) for n in range(1, 21)]
)
async def test_one_epoch_trains_on_every_sequence_once(opened, one_epoch, corpus, miners):
    rng = random.Random(miners)  # noqa: S311

    def miner(pace):
        def behave(issued):
            result = rng.choices([noisy(rng.getrandbits(32)), gone, nan], [16, 3, 1])[0](issued)
            seconds = 0.1 + pace * issued.tokens
            return replace(result, traffic=Traffic(sent=0.1, described=seconds, received=seconds))

        return behave

    def change(ctx, links):
        for link in links[1:]:
            if link.miner not in ctx.collector.miners:
                ctx.collector.connect(link)
            elif rng.random() < 0.25:
                ctx.collector.release(link.miner.axon, "has left")
        if rng.random() < 0.25:
            ctx.stop.set()

    behaviours = {f"miner{number}": miner(rng.choice([1e-4, 4e-4, 1e-3])) for number in range(miners)}
    trained, records = await train(opened, one_epoch, corpus, behaviours, change)
    assert trained == every_sequence(corpus)
    assert records[-1].val_loss is not None
    assert records[-1].lr < max(record.lr for record in records)


async def test_a_miner_that_fails_on_the_last_sequence_does_not_keep_it(opened, one_epoch, corpus):
    config = replace(one_epoch, tokens=9 * 16, data=replace(one_epoch.data, windows=4))
    behaviours = {"first": lambda issued: (noisy(1) if issued.order.round == 1 else gone)(issued), "second": noisy(2)}
    trained, records = await train(opened, config, corpus, behaviours)
    assert trained.total() == 9
    assert [each.hotkey for each in records[-1].miners] == ["second"]


async def test_a_round_has_at_most_an_epoch_and_slots_do_not_limit_an_order(opened, one_epoch, corpus):
    config = with_epochs(replace(one_epoch, tokens=0, epochs=3, data=replace(one_epoch.data, windows=10_000)), corpus)
    trained, records = await train(opened, config, corpus, {"first": noisy(1), "second": noisy(2)})
    assert len(records) == 3
    assert trained == {row: 3 * count for row, count in every_sequence(corpus).items()}


def test_fine_tuning_on_little_data_takes_several_steps_an_epoch_unless_the_batch_is_typed(corpus, monkeypatch):
    monkeypatch.setattr(corpus, "training_tokens", lambda: 1600)
    usual = ValidatorConfig(model=Model("tiny", init="published"))
    typed = replace(usual, optimizer=Optimizer(first_batch=1024))
    assert with_steps(resolve(usual), usual, corpus).optimizer.first_batch == 200
    assert with_steps(resolve(typed), typed, corpus).optimizer.first_batch == 1024


@pytest.mark.parametrize("seed", range(20))
def test_orders_that_are_scaled_down_add_up_and_none_grows(seed):
    rng = random.Random(seed)  # noqa: S311
    wanted = {str(number): rng.choice([0, 1, 2, 50]) for number in range(10)}
    for most in range(sum(wanted.values()) + 1):
        given = within(wanted, most)
        assert sum(given.values()) == most
        assert all(0 <= given[hotkey] <= wanted[hotkey] for hotkey in wanted)
