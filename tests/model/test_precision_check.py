"""A model for which 16 bits are too coarse is computed in more, wherever it is computed."""

import numpy as np
import pytest
import torch

from fedgpt2.batch import Batch
from fedgpt2.config import Gradient
from fedgpt2.model.gpt2 import GPT2, initialise
from fedgpt2.model.precision_check import forgetting, measure_precision
from fedgpt2.training import codec
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.weights.versions import WeightVersions
from fedgpt2.types import ModelShape
from fedgpt2.validator.step.evaluation import Evaluation
from tests.gpu import second_device
from tests.gpu.isolated import isolated
from tests.support.packed_conversations import error, gradient_of

SHAPE = ModelShape(n_layer=1, n_head=2, n_embd=16, block_size=32, vocab_size=50)
BATCH = Batch(np.random.default_rng(0).integers(0, 50, (2, 33)))


def with_offset(offset):
    """Weights whose logits all have this offset, which changes no probability."""
    weights = initialise(SHAPE, 0)
    weights.views["wte.weight"].mul_(30)[:, 0] = 1
    weights.views["ln_f.weight"][0] = 0
    weights.views["ln_f.bias"][0] = offset
    return weights


def error_of(strategy, model):
    _, exact = gradient_of(Exact(2, "fp32"), model, BATCH)
    return error(gradient_of(strategy, model, BATCH)[1].flat.cpu(), exact.flat.cpu())


def test_a_miner_keeps_16_bits_until_it_gets_weights_that_need_more():
    lines = []
    strategy = Exact(2, "bf16", say=lines.append, if_coarse="refine")
    model = GPT2(SHAPE, with_offset(0))
    assert 0 < error_of(strategy, model) < 0.05
    assert not lines
    model.weights.copy_(with_offset(1000))
    assert [error_of(strategy, model) for _ in range(2)] == [0, 0]
    (line,) = lines
    assert "in fp32" in line


def test_a_typed_precision_stays_with_a_warning():
    lines = []
    strategy = Exact.build(Gradient(precision="bf16"), torch.device("cpu"))
    strategy.say = lines.append
    model = GPT2(SHAPE, with_offset(1000))
    measure_precision(model, BATCH, "bf16")  # as the first evaluation of `train` does
    assert error_of(strategy, model) > 0.1
    assert "--gradient.precision fp32" in lines[0]


def test_the_validator_checks_and_evaluates_exactly_too():
    weights = with_offset(1000)
    evaluation = Evaluation(WeightVersions(weights, codec.get("fp32", "state"), None), SHAPE, "bf16")
    evaluation.precision = "bf16"
    result, exact = gradient_of(Exact(2, "fp32"), GPT2(SHAPE, weights), BATCH)
    assert evaluation.loss(BATCH) == pytest.approx(result.loss)
    assert error(evaluation.gradient(weights, BATCH), exact.flat) < 1e-5


@pytest.mark.slow
@isolated
def test_a_gpu_takes_fp16_if_that_is_enough():
    second_device.install()
    lines = []
    strategy = Exact(2, "bf16", say=lines.append, if_coarse="refine")
    for offset, precision in ((300, "fp16"), (10_000, "fp32")):
        assert error_of(strategy, GPT2(SHAPE, with_offset(offset).to("cuda:0"))) < 0.1
        assert f"in {precision}" in lines[-1]


def test_the_weights_that_a_miner_uploads_decide_nothing_for_others():
    harmless = with_offset(1000)
    harmless.views["wte.weight"][:, 0] = 0
    model = GPT2(SHAPE, harmless)
    with forgetting(model):
        assert measure_precision(model, BATCH, "bf16").precision == "bf16"
    assert measure_precision(model.bind(with_offset(1000)), BATCH, "bf16").precision == "fp32"


def test_where_no_gradient_can_be_computed_it_is_fp32():
    with torch.inference_mode():
        assert measure_precision(GPT2(SHAPE, with_offset(0)), BATCH, "bf16").precision == "fp32"
