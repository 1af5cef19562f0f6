"""A run stays finished until it is lengthened, and going on destroys nothing."""

import signal
import threading
import time

import pytest

import fedgpt2
from fedgpt2.validator.step.evaluation import Evaluation
from tests.api.test_direct import Seen, train  # noqa: F401

# ruff: noqa: F811  (the imported fixture)

pytestmark = pytest.mark.slow

EARLY_STOP = {"tokens": 0, "run": {"patience": 1, "eval_every": 2}}


@pytest.fixture
def rising(monkeypatch):
    """Each evaluation finds a higher validation loss, whatever the training loss does."""
    parts_of = Evaluation.parts_of
    calls = []

    def raised(evaluation, *given):
        calls.append(None)
        return tuple(part * (1 + len(calls)) for part in parts_of(evaluation, *given))

    monkeypatch.setattr(Evaluation, "parts_of", raised)


def weights(folder):
    return (folder / "model.safetensors").read_bytes()


def test_a_finished_run_keeps_its_length_if_the_call_names_none(train):
    run = train(tokens=1000)
    own = {"device": "cpu", "wallet": {"path": run.path / "wallets"}, "validator": {"port": 0}, "observer": Seen()}
    again = fedgpt2.train(run={"dir": run, "threads": 1}, **own)
    assert (again.head, again.finished) == (run.head, True)
    assert train(tokens=2000).head != run.head


@pytest.mark.usefixtures("rising")
def test_a_run_whose_training_loss_fell_is_exported_with_a_warning(train):
    run = train(observer=(seen := Seen()), rounds=8, tokens=0)
    assert run.finished
    assert weights(run.path / "export")
    assert any("training loss fell" in line for line in seen.lines)
    assert not any("lower --optimizer.lr" in line for line in seen.lines)


@pytest.mark.usefixtures("rising")
def test_without_patience_a_run_exports_its_last_weights_and_keeps_the_best_of_each_stage(train):
    run = train(**EARLY_STOP)
    first_best = weights(run.path / "export")
    assert train(**EARLY_STOP).head == run.head

    run = train(observer=(seen := Seen()), tokens=0, rounds=8, run={"patience": 0}, checkpoint={"every": 1})
    assert run.load_model()[1] == 8
    assert weights(run.path / "export-best") == first_best != weights(run.path / "export")
    assert any("export-best" in line for line in seen.lines)

    second_best = weights(train(**EARLY_STOP).path / "export")
    train(tokens=0, rounds=20, run={"patience": 0})
    assert [weights(folder) for folder in sorted(run.path.glob("export-best*"))] == [first_best, second_best]


def test_a_second_interrupt_skips_the_evaluation_and_leaves_no_run_in_a_thread(train, tmp_path, monkeypatch):
    parts_of = Evaluation.parts_of

    def interrupt():
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    def endless(evaluation, weights, batch, stop):
        interrupt()
        while not stop.is_set():
            time.sleep(0.01)
        return parts_of(evaluation, weights, batch, stop)

    monkeypatch.setattr(Evaluation, "parts_of", endless)
    with pytest.raises(KeyboardInterrupt):
        train(observer=Seen(lambda record: record.round == 2 and interrupt()), tokens=0, run={"eval_every": 10**6})
    stopped = fedgpt2.open_run(tmp_path / "run")
    assert not stopped.finished
    assert not (stopped.path / "export").exists()

    monkeypatch.setattr(Evaluation, "parts_of", parts_of)
    rounds = max(stopped.checkpoints) + 1
    assert max(train(tokens=0, rounds=rounds).val_loss()) == rounds
