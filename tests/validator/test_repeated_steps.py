"""The steps of a round need only values: a second validator repeats them without miners, ledger or run directory."""

from functools import partial

import torch

from fedgpt2.plan.schedule import Position, server_rate
from fedgpt2.ranking.table import Table, advance
from fedgpt2.storage.files import MemoryPool
from fedgpt2.validator.admission import admit
from fedgpt2.validator.round import run_whole_round
from fedgpt2.validator.scoring import Reference, draw_scoring, measure, ranking_rule
from fedgpt2.validator.seed import RoundSeed
from fedgpt2.validator.step import aggregate, apply_step, choose_rule, prepare_step, try_step
from fedgpt2.validator.training import Training

from .conftest import MINERS, nan, noisy, with_settings


class Follower:
    """Has the settings, the text and a model of its own."""

    def __init__(self, config, corpus):
        self.config, self.corpus = config, corpus
        self.training = Training(config, torch.device("cpu"))
        self.tokens = 0

    def repeat(self, number, received, key):
        """Take the step of a round; returns it, the round's seed, and a function that measures the contributions."""
        config, training = self.config, self.training
        results = admit(received, config.limits, MemoryPool().lease)
        gradients = [each.gradient for each in results if each.gradient]
        seed = RoundSeed(key, number, tuple(each.digest for each in gradients))
        rule = choose_rule(config.aggregation.rule, results)
        combined = aggregate(rule, gradients, training.history, seed, out=training.aggregate.flat)
        combined = prepare_step(training, combined)
        scoring = draw_scoring(self.corpus, seed, config.run.score_windows, training.evaluation.loss)
        position = Position(number, self.tokens, sum(each.issued.tokens for each in gradients))
        trial = partial(training.trial, windows=scoring.windows)
        step = try_step(config.aggregation, trial, lr=server_rate(config, position), before=scoring.train_loss)
        reference = Reference(self.corpus, training.gradient_before, training.keep_start())
        apply_step(training, step, combined.history)
        self.tokens = position.after
        return step, seed, partial(measure, ranking_rule(config), gradients, combined, reference)


async def test_the_same_values_give_the_same_weights_and_evidence(running, config, corpus):
    config = with_settings(config, aggregation={"rule": "default", "gate": True}, checkpoint={"every": 9})
    received = []

    def miner(i, issued):
        number = issued.order.round
        received.append(nan(issued) if (number, i) == (2, 0) else noisy(10 * number + i)(issued))
        return received[-1]

    with running(config, {hotkey: partial(miner, i) for i, hotkey in enumerate(MINERS[:4])}) as leader:
        records, key = [await run_whole_round(leader, number) for number in (1, 2)], leader.directory.key
    assert [(record.f, record.applied, len(record.evidence.audits)) for record in records] == [
        (1, True, 1),
        (0, True, 1),
    ]

    follower, table = Follower(config, corpus), Table()
    for record in records:
        theirs = [each for each in received if each.issued.order.round == record.round]
        step, seed, measured = follower.repeat(record.round, theirs, key)
        assert (follower.training.versions.digest(), step.lr, step.gate) == (record.model, record.lr, record.gate)
        assert measured(table=table, seed=seed) == record.evidence
        own = measured(table=table, seed=RoundSeed(b"a secret of its own", record.round, seed.digests))
        assert own.picks != record.evidence.picks
        assert own.products.miners == record.evidence.products.miners
        follower.training.recent.add(follower.training.aggregate)
        table, _ = advance(table, record)
