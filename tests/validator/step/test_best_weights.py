"""A run with `run.patience` keeps its best weights, and ends when the held-out loss stops falling."""

import re

import numpy as np
import pytest
import torch
from msgspec import structs

import fedgpt2
from fedgpt2.protocol.digests import model_digest
from fedgpt2.reporting.observe.lines import Lines
from fedgpt2.run.checkpoint_state import Best
from fedgpt2.validator.plan.schedule import Position
from fedgpt2.validator.step.best_weights import has_stalled, noise
from fedgpt2.validator.step.training_state import Training
from tests.validator.conftest import with_settings

TURN = 2  # the last round in which the miner helps


def turning(task):
    return task.gradient(task.weights, task.windows) * (1 if task.round <= TURN else -1)


@pytest.fixture
def train(tmp_path, words, short_samples):
    """`train(rounds, patience)` -> the run and its lines; the loss falls until round TURN, and then rises."""

    def start(rounds, **patience):
        lines = []
        fedgpt2.run_simulation(
            miners=1,
            rounds=rounds,
            behaviours={0: turning},
            observer=Lines(lines.append),
            model={"preset": "1x1x4x16"},
            data={"source": f"text:{words}", "cache": tmp_path / "cache"},
            optimizer={"name": "sgd", "lr": 1.0, "momentum": 0.0, "warmup": 0, "horizon": 1000},
            aggregation={"gate": False},
            ranking={"rule": "off"},
            run={"dir": tmp_path / "run", "threads": 1, "eval_every": 1, "eval_windows": 4, **patience},
        )
        return fedgpt2.open_run(tmp_path / "run"), "\n".join(lines)

    return start


def kept(run):
    """The round whose weights the run gives by default, found by their digest."""
    model, number = run.load_model()
    digest = model_digest(model.weights.schema, model.weights.memory())
    assert [record.round for record in run.records() if record.model == digest] == [number]
    return number


@pytest.mark.slow
def test_it_ends_with_the_best_weights_and_its_advice_continues_it(train):
    run, _ = train(50, patience=2)
    assert (max(run.val_loss()), kept(run)) == (TURN + 2, TURN)
    assert run.load_model(TURN + 2)[1] == TURN + 2
    run, said = train(50)
    assert max(run.val_loss()) == TURN + 2
    run, _ = train(50, patience=int(re.search(r"--run.patience (\d+)", said)[1]))
    assert (max(run.val_loss()), kept(run)) == (TURN + 4, TURN)


@pytest.mark.slow
def test_a_run_that_was_over_goes_on_improving(train):
    assert kept(train(1, patience=5)[0]) == 1
    assert kept(train(TURN + 1)[0]) == TURN


def test_a_long_run_needs_a_third_of_its_tokens_without_progress():
    def after(later, tokens):
        return has_stalled(Best(round=9, tokens=1000, loss=3.0, windows="", later=later, later_tokens=tokens), 3)

    assert [after(2, 5000), after(30, 1400), after(3, 1500)] == [False, False, True]


def test_losses_on_other_windows_are_not_compared_and_a_better_average_is_kept(config, corpus):
    training = Training(with_settings(config, rounds=0, run={"patience": 1}), torch.device("cpu"))
    best, first, second = training.best, corpus.report_batch(bytes(32), 2), corpus.report_batch(b"1" * 32, 2)
    best.keep(structs.replace(best.compare(Position(1), first)[1], loss=0.0))  # as if these windows were very easy
    average = training.average.flat.add_(training.evaluation.gradient(training.weights, second), alpha=-0.1)
    best.keep(best.compare(Position(100), second)[1])
    assert (best.state.round, best.state.averaged) == (100, True)
    assert best.weights.flat.equal(average)


@pytest.mark.slow
def test_a_rise_within_the_noise_neither_wins_nor_soon_ends_the_run(train, monkeypatch):
    monkeypatch.setattr("fedgpt2.validator.step.best_weights.noise", lambda *_: 100.0)
    run, _ = train(50, patience=2)
    assert kept(run) == max(run.val_loss()) == 4 * TURN


def test_equally_good_models_seldom_differ_by_more_than_the_noise_and_worse_ones_do():
    rng = np.random.default_rng(0)
    sizes = rng.integers(10, 100, 16)

    def wins(excess):
        first = rng.uniform(1, 6, 16) * sizes / sizes.sum()
        second = first + rng.normal(excess, 0.1, 16) * sizes / sizes.sum()
        return second.sum() - first.sum() > noise(first.tolist(), second.tolist(), sizes.tolist())

    assert 0.01 < np.mean([wins(0.0) for _ in range(500)]) < 0.08
    assert np.mean([wins(0.1) for _ in range(500)]) > 0.85
