"""The steps of a round need only values: a second validator repeats them without miners, ledger or run directory."""

from dataclasses import replace
from functools import partial

import pytest
import torch
from msgspec import UNSET, structs

from fedgpt2.system.storage.buffer_pools import MemoryPool
from fedgpt2.validator.audit.measuring import MeasuredRound
from fedgpt2.validator.audit.round_seed import RoundSeed
from fedgpt2.validator.audit.sequences import draw_scoring
from fedgpt2.validator.plan.quorum import Quorum
from fedgpt2.validator.plan.schedule import Position, server_rate
from fedgpt2.validator.ranking.table import Table, advance, trust_in
from fedgpt2.validator.step.admission import admit
from fedgpt2.validator.step.loss_gate import try_step
from fedgpt2.validator.step.training_state import Training
from fedgpt2.validator.step.update import aggregate, choose_rule, prepare_step
from tests.validator.rounds import run_whole_round

from .conftest import MINERS, nan, noisy, with_settings


class Follower:
    """Has the settings, the text and a model of its own."""

    def __init__(self, config, corpus):
        self.config, self.corpus = config, corpus
        self.training = Training(config, torch.device("cpu"))
        self.tokens = 0

    def repeat(self, number, received, key, table):
        """Take the step of a round; returns it, the round's seed, and a function that measures the contributions."""
        config, training = self.config, self.training
        results = admit(received, config.limits, MemoryPool().lease)
        gradients = [each.gradient for each in results if each.gradient]
        seed = RoundSeed(key, number, tuple(each.digest for each in gradients))
        rule = choose_rule(Quorum(config.aggregation.rule, len(results), len(results)), results)
        trust = trust_in(table, [each.hotkey for each in gradients])
        weigh = partial(aggregate, out=training.aggregate.flat, corpus=self.corpus, trust=trust)
        combined = weigh(config.aggregation.rule, rule, gradients, training.history, seed)
        combined = prepare_step(training, combined)
        scoring = draw_scoring(self.corpus, seed, config.run.score_windows, training.evaluation.loss)
        position = Position(number, self.tokens, sum(each.issued.tokens for each in gradients))
        trial = partial(training.trial, windows=scoring.windows)
        step = try_step(config.aggregation, trial, lr=server_rate(config, position), before=scoring.train_loss)
        training.keep_start()
        training.step(step.lr)
        training.history = combined.history
        self.tokens = position.after
        factors = partial(training.evaluation.factors, training.before)
        outcome = gradients, combined.values, combined.weights, step.applied
        measured = MeasuredRound(*outcome, table, seed, self.corpus, training.gradient_before, factors)
        return step, seed, lambda seed: training.meter.measure(replace(measured, seed=seed))


@pytest.mark.slow
async def test_the_same_values_give_the_same_weights_and_evidence(running, config, corpus):
    config = with_settings(config, aggregation={"rule": "default", "gate": True}, checkpoint={"every": 9})
    received = []

    def miner(i, issued):
        number = issued.order.round
        received.append(nan(issued) if (number, i) == (2, 0) else noisy(10 * number + i)(issued))
        return received[-1]

    with running(config, {hotkey: partial(miner, i) for i, hotkey in enumerate(MINERS[:4])}) as leader:
        records, key = [await run_whole_round(leader, number) for number in (1, 2)], leader.directory.key
    assert [(record.f, record.applied, len(record.evidence.traces)) for record in records] == [
        (1, True, 4),
        (0, True, 3),
    ]

    follower, table = Follower(config, corpus), Table()
    for record in records:
        theirs = [each for each in received if each.issued.order.round == record.round]
        step, seed, measured = follower.repeat(record.round, theirs, key, table)
        assert (follower.training.versions.digest(), step.lr, step.gate) == (record.model, record.lr, record.gate)
        assert measured(seed=seed) == structs.replace(record.evidence, weak=UNSET)  # the round adds that
        own = measured(seed=RoundSeed(b"a secret of its own", record.round, seed.digests))
        assert own.picks != record.evidence.picks
        assert own.effects.keys() == record.evidence.effects.keys()
        table, _ = advance(table, record)
