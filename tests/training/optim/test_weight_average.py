"""Averaged weights: how old they are."""

import pytest
import torch

from fedgpt2.model.flat_state import FlatState
from fedgpt2.training.optim.weight_average import add_weights

SCHEMA = {"a": (2,)}


@pytest.mark.parametrize("steps", [90, 900])
def test_the_mean_age_is_a_ninth_of_all_steps(steps: int) -> None:
    average = FlatState(SCHEMA, torch.full((2,), 1e6))  # forgotten by the first step
    for step in range(1, steps + 1):
        add_weights(average, FlatState(SCHEMA, torch.full((2,), float(step))), step)
    assert average.flat.tolist() == pytest.approx([steps * 8 / 9] * 2, abs=1.0)


def test_an_average_of_fewer_steps_is_as_old():
    average = FlatState(SCHEMA)
    for step in range(1, 901):
        add_weights(average, FlatState(SCHEMA, torch.full((2,), float(step))), step, sparingly=True)
    assert average.flat.tolist() == pytest.approx([800, 800], abs=4.0)


@pytest.mark.parametrize("steps", [3, 300])
def test_weights_with_a_span_count_about_as_often(steps):
    once, repeated = FlatState(SCHEMA), FlatState(SCHEMA)
    latest = FlatState(SCHEMA, torch.ones(2))
    add_weights(once, latest, steps, span=6)
    for step in range(max(1, steps - 5), steps + 1):
        add_weights(repeated, latest, step)
    assert once.flat.tolist() == pytest.approx(repeated.flat.tolist(), rel=0.02)
