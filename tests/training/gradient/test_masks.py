"""However a masked batch is divided, its loss and gradient are the means over all its targets."""

from functools import partial

import numpy as np
import pytest

from fedgpt2.batch import Batch, takes_batch
from fedgpt2.config import Gradient
from fedgpt2.errors import Refused
from fedgpt2.model.gpt2 import GPT2, initialise
from fedgpt2.protocol.work_log import LogRequest
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.plugin import Plugin
from fedgpt2.training.gradient.registry import takes_masks
from fedgpt2.training.gradient.sketch import Sketcher
from fedgpt2.training.gradient.strategy import for_batches, obeys_masks
from fedgpt2.training.gradient.work_log_writer import LogWriter
from fedgpt2.types import ModelShape
from tests.support.packed_conversations import conversations, error, gradient_of, unequal, with_long_ones

SHAPE = ModelShape(n_layer=1, n_head=2, n_embd=16, block_size=16, vocab_size=257)
MODEL = GPT2(SHAPE, initialise(SHAPE, 0))
LONG = ModelShape(n_layer=1, n_head=2, n_embd=16, block_size=128, vocab_size=257)
BATCH = unequal(16)
EXACT = Exact(8, "fp32")
SEED = "ab" * 32


def test_a_batch_without_targets_has_a_gradient_of_zeros():
    result, gradient = gradient_of(EXACT, MODEL, BATCH[2:3])
    assert (result.loss, result.tokens, gradient.norm()) == (0.0, 16, 0.0)


@pytest.mark.slow
@pytest.mark.parametrize("windows", [1, 4])
@pytest.mark.parametrize("strategy", [EXACT, partial(EXACT)], ids=["sketching", "piece by piece"])
def test_a_gradient_and_its_log_count_targets(strategy, windows):
    request = LogRequest(SEED, windows)
    writer = LogWriter(request, 1)
    result, out = gradient_of(writer.logging(strategy), MODEL, BATCH)
    assert result.loss == pytest.approx(gradient_of(EXACT, MODEL, BATCH)[0].loss)
    assert error(out.flat, gradient_of(EXACT, MODEL, BATCH)[1].flat) < 1e-5
    in_steps = LogWriter(request, 1)  # as a miner that takes steps calls it
    for step in (BATCH[:1], BATCH[1:3], BATCH[3:]):
        gradient_of(in_steps.logging(strategy), MODEL, step)
    np.testing.assert_allclose(in_steps.sketches(), writer.sketches(), atol=1e-5)
    parts = [gradient_of(EXACT, MODEL, BATCH[part])[1].flat for part in request.parts(len(BATCH))]
    np.testing.assert_allclose(writer.sketches(), [Sketcher(SEED, 1)(each).numpy() for each in parts], atol=1e-5)


def test_long_sequences_are_computed_whole_and_the_others_without_the_padding_beside_them():
    batch = with_long_ones(32)
    model = GPT2(LONG, initialise(LONG, 0))
    shapes = []
    with model.register_forward_pre_hook(lambda _model, inputs: shapes.append(tuple(inputs[0].shape))):
        result, out = gradient_of(EXACT, model, batch)
    assert sum(rows * length for rows, length in shapes) <= 4 * 32 + 64 + 128
    assert result.tokens == 6 * 32

    expected = 0
    for tokens, learnt in conversations(batch):
        alone = Batch(tokens[None], learnt[None], np.arange(len(tokens))[None] == 0)
        expected += gradient_of(EXACT, model, alone)[1].flat * alone.n_targets / batch.n_targets
    assert error(out.flat, expected) < 1e-5


@pytest.mark.parametrize("windows", [1, 4])
@pytest.mark.parametrize("strategy", [EXACT, partial(EXACT)], ids=["sketching", "piece by piece"])
def test_the_log_of_long_sequences_is_what_an_audit_computes_part_by_part(strategy, windows):
    batch = with_long_ones(8)
    model = GPT2(LONG, initialise(LONG, 0))
    request = LogRequest(SEED, windows)
    writer = LogWriter(request, 1)
    for step in (batch[:1], batch[1:3], batch[3:]):
        gradient_of(writer.logging(strategy), model, step)
    parts = [gradient_of(EXACT, model, batch[part])[1].flat for part in request.parts(len(batch))]
    np.testing.assert_allclose(writer.sketches(), [Sketcher(SEED, 1)(each).numpy() for each in parts], atol=1e-5)


def test_a_strategy_gets_token_ids_unless_it_declares_more():
    given = []

    def strategy(model, windows, *, out, stop):
        given.append(windows)
        return EXACT(model, windows, out=out, stop=stop)

    gradient_of(for_batches(strategy), MODEL, Batch(BATCH.tokens))
    assert given.pop() is BATCH.tokens
    assert not obeys_masks(strategy)
    with pytest.raises(Refused, match="loss masks"):
        gradient_of(for_batches(strategy), MODEL, BATCH)
    gradient_of(for_batches(takes_batch(strategy)), MODEL, BATCH)
    assert given == [BATCH]


@pytest.mark.slow
def test_a_plugin_for_token_ids_refuses_masks(tmp_path, monkeypatch):
    (tmp_path / "plain.py").write_text("def gradient(weights, tokens, shape): return weights, float(tokens.sum())")
    monkeypatch.syspath_prepend(tmp_path)
    assert takes_masks(Gradient())
    assert not takes_masks(Gradient(strategy="plugin", plugin="plain:gradient"))
    plugin = Plugin("plain:gradient")
    with pytest.raises(Refused, match=r"loss masks.*plain:gradient"):
        gradient_of(plugin, MODEL, BATCH)
    assert gradient_of(plugin, MODEL, Batch(BATCH.tokens))[0].loss == BATCH.tokens.sum()


@pytest.mark.slow(ci=False)
def test_the_example_plugin_obeys_masks():
    plugin = Plugin("examples.plugin_gradient:gradient")
    assert obeys_masks(plugin)
    assert error(*(gradient_of(each, MODEL, BATCH)[1].flat for each in (plugin, EXACT))) < 1e-5
