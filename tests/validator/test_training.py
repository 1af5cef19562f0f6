"""Weights as the optimizer moves them and as miners hold them."""

import pytest
import torch

from fedgpt2.errors import CheckpointError
from fedgpt2.model.flat_state import FlatState
from fedgpt2.protocol.digests import blob_digest, model_digest
from fedgpt2.protocol.streaming import Fragment
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.run.checkpoints import Checkpoint, load, save
from fedgpt2.training import codec
from fedgpt2.validator.aggregation.history import updated
from fedgpt2.validator.plan.schedule import Position, server_rate
from fedgpt2.validator.step.training_state import Training

from .conftest import with_settings

CPU = torch.device("cpu")


@pytest.fixture(params=["fp32", "bf16"])
def training(config, request):
    return Training(with_settings(config, codec={"state": request.param}), CPU)


def moved(training, steps=2):
    """The training after some steps along a fixed direction."""
    for number in range(1, steps + 1):
        training.aggregate.flat.normal_(generator=torch.Generator().manual_seed(number))
        training.prepare()
        training.step(server_rate(training.config, Position(number)))
    return training


def received(training, snapshot):
    """What a miner has after reading the snapshot."""
    schema, (blob,) = training.config.model.shape.schema(), snapshot.blobs
    which = codec.get(blob.ref.codec, "state")
    assert blob.ref.digest == blob_digest(blob.header, blob.data)
    assert blob.ref.length == len(blob.header) + blob.data.nbytes
    weights = FlatState(schema)
    which.decode_into(which.open(blob.header[PREFIX:], schema, blob.data.nbytes), blob.data, weights.flat)
    return weights


def test_the_parent_of_a_round_is_what_miners_hold(training):
    for _ in range(2):
        snapshot = training.snapshot()
        theirs = received(training, snapshot)
        assert snapshot.model == training.versions.digest() == model_digest(theirs.schema, theirs.memory())
        own = training.weights.flat
        assert torch.equal(theirs.flat, own.bfloat16().float() if training.versions.codec.name == "bf16" else own)
        moved(training)


def test_a_step_moves_the_weights_kept_in_full_and_so_the_digest(training):
    before, digest = training.weights.flat.clone(), training.versions.digest()
    moved(training, 1)
    assert training.versions.digest() != digest
    assert not torch.equal(training.weights.flat, before)


def test_the_loss_is_that_of_the_broadcast_weights(training, corpus):
    windows = corpus.report_batch(b"k" * 32, 4).tokens
    moved(training)
    loss = training.evaluation.loss(windows)
    twin = Training(with_settings(training.config, codec={"state": "fp32"}), CPU)
    twin.weights.copy_(received(training, training.snapshot()))
    twin.versions.advance()
    assert twin.evaluation.loss(windows) == loss


def test_a_continuation_is_bit_identical(training):
    kept = moved(training).capture("run", 2, 0)
    copy = Checkpoint(
        {name: tensor.clone() for name, tensor in kept.model.items()},
        {name: tensor.clone() for name, tensor in kept.optimizer.items()},
        kept.state,
    )
    again = Training(training.config, CPU)
    again.restore(copy)
    assert again.versions.digest() == training.versions.digest()
    for each in (training, again):
        moved(each)
    assert torch.equal(again.weights.flat, training.weights.flat)
    assert again.snapshot().refs == training.snapshot().refs


def test_the_history_of_the_miners_goes_on(config, tmp_path):
    training = Training(config, CPU)
    training.history = updated({}, ["5Fx", "5Ga"], list(torch.randn(2, 100)), [10.0, 10.0], b"k" * 32)
    save(tmp_path, 3, training.capture("run", 3, 0))
    again = Training(config, CPU)
    again.restore(load(tmp_path, "round-000003", *again.schemas()))
    assert again.history.keys() == training.history.keys()
    assert all(torch.equal(again.history[name], training.history[name]) for name in training.history)


def test_a_run_that_has_streamed_takes_the_same_steps_after_a_restart(config, tmp_path):
    """Adam's bias correction counts only the steps with gradients."""
    config = with_settings(config, optimizer={"name": "adamw"})
    training = Training(config, CPU)
    for _ in range(3):
        training.optimizer.prepare_outer(training.weights.empty_like(), Fragment(0, 6, 4), 0.5, 1.0)
        training.step(1.0)
    moved(training, 1)
    save(tmp_path, 4, training.capture("run", 4, 0))
    again = Training(config, CPU)
    again.restore(load(tmp_path, "round-000004", *again.schemas()))
    assert torch.equal(moved(again).weights.flat, moved(training).weights.flat)


def test_only_without_an_end_are_the_weights_averaged(config, tmp_path):
    assert Training(with_settings(config, rounds=5), CPU).average is None
    endless = with_settings(config, rounds=0)
    training = moved(Training(endless, CPU), 3)
    assert not torch.equal(training.average.flat, training.weights.flat)
    save(tmp_path, 3, training.capture("run", 3, 0))
    again = Training(endless, CPU)
    again.restore(load(tmp_path, "round-000003", *again.schemas()))
    assert torch.equal(again.average.flat, training.average.flat)


def test_an_average_begins_with_the_weights_of_the_checkpoint(config, tmp_path):
    training = moved(Training(with_settings(config, rounds=5), CPU), 3)
    save(tmp_path, 3, training.capture("run", 3, 0))
    again = Training(with_settings(config, rounds=0), CPU)
    again.restore(load(tmp_path, "round-000003", *again.schemas()))
    assert torch.equal(again.average.flat, training.weights.flat)


def test_weights_that_are_not_those_the_state_names_are_refused(training):
    kept = moved(training).capture("run", 2, 0)
    wrong = Checkpoint(kept.model, kept.optimizer, {**kept.state, "model": "0" * 64})
    with pytest.raises(CheckpointError, match="do not match its state"):
        Training(training.config, CPU).restore(wrong)


def test_a_state_with_a_missing_or_wrong_value_is_refused_by_its_name(training):
    kept = training.capture("run", 2, 0)
    missing = {key: value for key, value in kept.state.items() if key != "optimizer_steps"}
    for state in (missing, {**missing, "optimizer_steps": "many"}):
        with pytest.raises(CheckpointError, match=r"state\.json is damaged: .*optimizer_steps"):
            training.restore(Checkpoint(kept.model, kept.optimizer, state))


def test_the_scoring_gradient_is_the_slope_of_the_broadcast_weights_loss_and_moves_nothing(training, corpus):
    windows = corpus.report_batch(b"k" * 32, 4).tokens
    moved(training)
    before, digest = training.weights.flat.clone(), training.versions.digest()
    gradient = training.evaluation.gradient(training.versions.on_device(), windows).clone()
    assert torch.equal(training.weights.flat, before)
    assert training.versions.digest() == digest
    twin = Training(with_settings(training.config, codec={"state": "fp32"}), CPU)
    twin.weights.copy_(received(training, training.snapshot()))
    twin.versions.advance()
    at, length = twin.evaluation.loss(windows), 2e-4 * twin.weights.norm()
    twin.weights.flat.sub_(gradient, alpha=length / float(gradient.norm()))
    assert (at - twin.evaluation.loss(windows)) / length == pytest.approx(float(gradient.norm()), rel=0.05)


@pytest.mark.parametrize("update", ["none", "int4"])
@pytest.mark.parametrize("state", ["bf16", "int8"])
def test_a_run_that_sent_rounded_weights_goes_on_from_them_without_rounding(config, tmp_path, state, update):
    training = moved(Training(with_settings(config, codec={"state": state}), CPU))
    save(tmp_path, 2, training.capture("run", 2, 0))
    again = Training(with_settings(config, codec={"state": "fp32", "update": update}), CPU)
    again.restore(load(tmp_path, "round-000002", *again.schemas()))
    assert again.snapshot().model == training.snapshot().model
    assert torch.equal(received(again, again.snapshot()).flat, received(training, training.snapshot()).flat)
    assert torch.equal(again.weights.flat, training.weights.flat) == (update != "none")


def test_the_optimizer_keeps_its_precision(config, monkeypatch):
    monkeypatch.setattr("fedgpt2.validator.step.training_state.supports_bf16", lambda _device: True)
    training, again = Training(config, CPU), Training(config, CPU)
    training.optimizer.precision = "bf16"
    kept = moved(training, 1).capture("run", 1, 0)
    assert not torch.equal(training.weights.flat, moved(again, 1).weights.flat)
    again.restore(kept)
    assert again.optimizer.precision == "bf16"
