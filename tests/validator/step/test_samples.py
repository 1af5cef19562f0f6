"""The text that the live page shows of a model."""

import numpy as np
import pytest

from fedgpt2.batch import Batch
from fedgpt2.config import Model
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.tokenizer.gpt2 import GPT2Tokenizer
from fedgpt2.training import codec
from fedgpt2.training.weights.versions import WeightVersions
from fedgpt2.validator.step.evaluation import Evaluation


@pytest.mark.usefixtures("short_samples")
def test_a_model_of_conversations_is_asked_a_held_out_question():
    shape = Model("1x1x4x16").shape
    weights = FlatState(shape.schema())
    weights.flat.zero_()
    evaluation = Evaluation(WeightVersions(weights, codec.get("fp32", "state")), shape)
    tokenizer = GPT2Tokenizer()
    question = "User: When? Assistant:"
    tokens = np.array([tokenizer.encode_prompt(f"{question} Every morning")])
    columns = np.arange(tokens.shape[1])[None]

    answered = evaluation.sample(tokenizer, Batch(tokens, columns >= tokens.shape[1] - 2, columns == 0))
    assert answered.startswith(f"{question} ")
    assert "morning" not in answered
    for plain in (Batch(tokens), Batch(tokens, columns > 0, columns == 0)):
        assert evaluation.sample(tokenizer, plain) == evaluation.sample(tokenizer)
