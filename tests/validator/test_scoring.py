"""What a round measures for its ranking: on which windows, and when nothing."""

from dataclasses import replace

import numpy as np

from fedgpt2.data.held_out_windows import Pick
from fedgpt2.errors import CorpusError
from fedgpt2.validator.audit.round_seed import RoundSeed
from fedgpt2.validator.audit.sequences import draw_scoring
from fedgpt2.validator.round import judge_round, lead_round, take_step
from fedgpt2.validator.round_state import RoundState
from tests.validator.rounds import run_whole_round

from .conftest import MINERS, FailingCorpus, answer, with_settings


def working(value):
    return lambda ticket: answer(ticket, value)


VALUES = ((1e-3, 0.0), (2e-3, 2e-3), (0.0, -1e-3))
THREE = {hotkey: working(value) for hotkey, value in zip(MINERS[:3], VALUES, strict=True)}


async def test_windows_come_from_the_score_pool_those_of_the_gate_first(running, config):
    with running(config, THREE) as ctx:
        record = await run_whole_round(ctx, 1)
        digests = tuple(miner.digest for miner in record.miners)
        picks = ctx.corpus.score_picks(ctx.directory.key, 1, digests, len(record.evidence.picks))
        gate = draw_scoring(
            ctx.corpus, RoundSeed(ctx.directory.key, 1, digests), 2, ctx.training.evaluation.loss
        ).windows
        assert [Pick(*pair) for pair in record.evidence.picks] == list(picks)
        assert np.array_equal(gate.tokens, ctx.corpus.score_batch(picks[:2]).tokens)


async def test_the_rule_off_measures_nothing(running, config):
    with running(with_settings(config, ranking={"rule": "off"}), THREE) as ctx:
        record = await run_whole_round(ctx, 1)
    assert (record.evidence.traces, record.evidence.effects) == ((), {})
    assert len(record.evidence.picks) == 2  # of the loss gate
    assert [miner.score for miner in record.miners] == [None] * 3
    assert {miner.verdict for miner in record.miners} == {"own"}


async def test_a_round_whose_scoring_text_cannot_be_read_is_committed_without_an_audit(running, config, corpus):
    """The step is taken by then. The loss gate, before it, reads fewer pages."""

    def unreachable(_round):
        raise CorpusError("the hub cannot be reached")

    with running(config, THREE) as ctx:
        role, decided = await lead_round(ctx, RoundState(1, 0))
        stepped = await take_step(ctx, role, decided)
        record = await judge_round(replace(ctx, corpus=FailingCorpus(corpus, unreachable)), role, stepped)
        assert ctx.directory.ledger.last_round() == 1
    assert (record.applied, record.evidence.traces, len(record.evidence.picks)) == (True, (), 2)
