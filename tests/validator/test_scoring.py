"""What a round measures for the rule `contribution`: on which windows, on how many tokens, and when nothing."""

from dataclasses import replace

import numpy as np
import pytest

from fedgpt2.compat.places.audits import window_shape
from fedgpt2.data.assignment import Pick
from fedgpt2.errors import CorpusError
from fedgpt2.protocol.round_record import Evidence
from fedgpt2.validator.audit.seed import RoundSeed
from fedgpt2.validator.audit.sequences import draw_scoring
from fedgpt2.validator.round import judge_round, lead_round, run_whole_round, take_step
from fedgpt2.validator.round_state import RoundState

from .conftest import MINERS, FailingCorpus, answer, with_settings


@pytest.fixture
def config(config):
    return with_settings(config, ranking={"rule": "contribution", "audits": 1})


def working(value):
    return lambda ticket: answer(ticket, value)


# not multiples of each other, because an audit looks at the part of a gradient that is orthogonal to the aggregate
VALUES = ((1e-3, 0.0), (2e-3, 2e-3), (0.0, -1e-3))
THREE = {hotkey: working(value) for hotkey, value in zip(MINERS[:3], VALUES, strict=True)}


async def measured(running, config, behaviours) -> tuple[Evidence, list[tuple[int, int]]]:
    """Evidence of round 1, and the shape of the windows of its scoring gradient and of each audit."""
    with running(config, behaviours) as ctx:
        shapes, gradient = [], ctx.training.gradient_before
        ctx.training.gradient_before = lambda windows: shapes.append(windows.tokens.shape) or gradient(windows)
        record = await run_whole_round(ctx, 1)
    return record.evidence, shapes


@pytest.mark.slow
@pytest.mark.parametrize(("tokens", "audits", "gradient"), [(0, 1, 38), (128, 1, 64), (257, 2, 129), (512, 0, 512)])
async def test_gradient_and_audits_stay_within_the_budget(running, config, tokens, audits, gradient):
    wanted = with_settings(config, data={"windows": 16}, ranking={"tokens": tokens, "audits": audits})
    evidence, shapes = await measured(running, wanted, THREE)
    count, length = window_shape(gradient, 16)
    assert shapes[0] == (count, length + 1)
    assert len(evidence.picks) == max(2, count)
    assert len(evidence.audits) == audits
    budget = tokens or 3 * 16 * 16 // 10
    assert sum(n * (size - 1) for n, size in shapes) <= budget
    assert len(shapes) == 1 + audits
    assert evidence.products is not None
    assert set(evidence.products.miners) == set(MINERS[:3])


async def test_windows_come_from_the_score_pool_those_of_the_gate_first(running, config):
    with running(with_settings(config, ranking={"tokens": 512, "audits": 0}), THREE) as ctx:
        record = await run_whole_round(ctx, 1)
        digests = tuple(miner.digest for miner in record.miners)
        picks = ctx.corpus.score_picks(ctx.directory.key, 1, digests, 32)
        gate = draw_scoring(
            ctx.corpus, RoundSeed(ctx.directory.key, 1, digests), 2, ctx.training.evaluation.loss
        ).windows
        assert [Pick(*pair) for pair in record.evidence.picks] == list(picks)
        assert np.array_equal(gate.tokens, ctx.corpus.score_batch(picks[:2]).tokens)


async def test_changes_by_local_steps_are_measured_but_not_audited(running, config):
    """They are so much longer than gradients that every audit would find nothing of the miner's text in them."""
    evidence, shapes = await measured(running, with_settings(config, optimizer={"local_steps": 3}), THREE)
    assert evidence.products is not None
    assert (evidence.audits, len(shapes)) == ((), 1)


@pytest.mark.parametrize(("count", "rule"), [(1, "contribution"), (2, "contribution"), (3, "off")])
async def test_few_miners_and_rule_off_are_not_measured(running, config, count, rule):
    wanted = with_settings(config, ranking={"rule": rule})
    with running(wanted, dict(list(THREE.items())[:count])) as ctx:
        record = await run_whole_round(ctx, 1)
    assert (record.evidence.products, record.evidence.audits) == (None, ())
    assert len(record.evidence.picks) == 2  # of the loss gate
    assert [miner.score for miner in record.miners] == [None] * count
    assert [miner.rating for miner in record.miners] == [25.0] * count
    assert {miner.verdict for miner in record.miners} == {"own"}


async def test_a_round_whose_scoring_text_cannot_be_read_is_committed_without_a_ranking(running, config, corpus):
    """The step is taken by then. The loss gate, before it, reads fewer pages."""

    def unreachable(_round):
        raise CorpusError("the hub cannot be reached")

    with running(with_settings(config, ranking={"tokens": 512, "audits": 0}), THREE) as ctx:
        role, decided = await lead_round(ctx, RoundState(1, 0))
        stepped = await take_step(ctx, role, decided)
        record = await judge_round(replace(ctx, corpus=FailingCorpus(corpus, unreachable)), role, stepped)
        assert ctx.directory.ledger.last_round() == 1
    assert (record.applied, record.evidence.products, len(record.evidence.picks)) == (True, None, 2)
