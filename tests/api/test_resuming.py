"""What a run does with changed settings, and which inputs it needs when it is resumed."""

import json
import shutil
from functools import partial

import pytest

import fedgpt2
from fedgpt2.api.settings import from_python
from fedgpt2.config import TrainConfig
from fedgpt2.errors import RunDirectoryError, UsageError
from tests.api.test_validation import trained
from tests.data.writers import lines, save
from tests.model.families.models import save_model

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("short_samples")]


def write_rows(path, numbers):
    save(path, lines({"question": f"What follows {i}?", "answer": f"It is {i + 1}."} for i in numbers))


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return save_model(tmp_path_factory.mktemp("model"), max_position_embeddings=128)


@pytest.fixture
def project(model, tmp_path, monkeypatch):
    """The working directory, with a model and a data set."""
    folder = tmp_path / "project"
    shutil.copytree(model, folder / "model")
    write_rows(folder / "a.jsonl", range(40))
    monkeypatch.chdir(folder)
    return folder


@pytest.fixture
def train(project):
    return partial(trained, project / "runs", model__init="model", data__source="a.jsonl", rounds=1)


def stored(run):
    return json.loads((run.path / "config.json").read_text())["settings"]


def line_of(said, flag):
    (line,) = (line for line in said.splitlines() if flag in line and "(was " in line)
    return line


def test_a_setting_is_stored_with_the_first_round_that_uses_it(train):
    run, _ = train(optimizer__lr=1e-3)
    begun = stored(run)
    _, said = train(optimizer__lr=5e-5, codec__gradient="int4")
    assert "no effect" in line_of(said, "--optimizer.lr")
    assert [stored(run)[group] for group in ("optimizer", "codec")] == [begun["optimizer"], begun["codec"]]

    _, said = train(rounds=2)
    assert "(was " not in said
    assert "training directly" in said
    _, said = train(optimizer__lr=5e-5, rounds=3)
    assert "AdamW" in line_of(said, "--optimizer.lr")
    assert (stored(run)["optimizer"]["lr"], stored(run)["rounds"]) == (5e-5, 3)


def test_resumed_adapters_take_a_rate_for_muon_only_if_that_is_named(train):
    train(lora__rank=2)
    with pytest.raises(UsageError, match=r"--optimizer\.name muon.*--lora\.rank 2"):
        train(lora__rank=2, optimizer__lr=2e-4, rounds=2)
    run, said = train(lora__rank=2, optimizer__name="muon", optimizer__lr=2e-4, rounds=2)
    assert f"{list(run.records())[-1].lr:.2e}" in line_of(said, "--optimizer.lr")


@pytest.mark.parametrize("rank", [0, 2])
def test_a_run_resumes_without_the_run_that_it_began_from(train, rank):
    first, _ = train("first", lora__rank=rank)
    go_on = partial(train, "second", model__init="runs/first", lora__rank=rank)
    go_on()
    shutil.rmtree(first.path)
    assert max(go_on(rounds=2)[0].checkpoints) == 2


def test_another_initial_model_is_refused_with_advice_that_works(train, project):
    train()
    save_model(project / "other", max_position_embeddings=128, initializer_range=0.1)
    with pytest.raises(RunDirectoryError, match=r"leave out --model\.init"):
        train(model__init="other", rounds=2)
    assert max(trained(project / "runs", rounds=2)[0].checkpoints) == 2


def test_a_run_finds_its_data_from_any_folder(train, project, tmp_path, monkeypatch):
    write_rows(project / "checks" / "b.jsonl", range(40, 50))
    run, _ = train(data__source="a.json*", data__held_out="checks/b.jsonl")
    elsewhere = tmp_path / "elsewhere"
    write_rows(elsewhere / "a.jsonl", range(100, 140))
    monkeypatch.chdir(elsewhere)
    moved = project.rename(tmp_path / "moved")

    def source_of(folder):
        return from_python(TrainConfig(), None, {"run.dir": folder}).data.source

    assert source_of(moved / "runs" / "run") == str(moved / "a.json*")
    moved.rename(project)
    begun = (run.path / "config.json").read_text()
    assert max(trained(project / "runs", model__init="model", rounds=2)[0].checkpoints) == 2

    # A run may lack the note of its folder.
    info = json.loads(begun)
    del info["called_from"]
    (run.path / "config.json").write_text(json.dumps(info))
    (elsewhere / "a.jsonl").unlink()
    assert source_of(run.path) == str(project / "a.json*")


def test_a_run_or_an_export_stands_for_its_path(train, project):
    first, _ = train()
    export = fedgpt2.export(first, project / "saved")
    given = {"model": {"init": export}, "run": {"dir": first}, "base": {"allow": [first]}}
    config = from_python(TrainConfig(), None, given)
    assert (config.model.init, config.run.dir) == (str(export.path), str(first.path))
    assert config.base.allow == (str(first.path),)
    assert train("second", model__init=first, model__preset="tiny")[0].shape == first.shape


def test_a_run_that_goes_on_from_another_reports_none_of_its_trained_rows(train, project):
    def held_out(run):
        return {row.question for row in fedgpt2.evaluate(run, answers=True, baseline=None, tokens=1).rows}

    first, _ = train(data__held_out="off")
    with pytest.raises(UsageError, match="--epochs"):
        train("endless", model__init=first, rounds=0)
    same, said = train("same", model__init=first)
    assert "no validation loss" in said
    assert not same.val_loss()

    write_rows(project / "a.jsonl", range(120))
    grown, _ = train("grown", model__init=same)
    assert held_out(grown)
    assert not held_out(grown) & {f"What follows {number}?" for number in range(40)}
    whole = fedgpt2.evaluate(grown, "a.jsonl", answers=True, baseline=None, tokens=1)
    assert {row.question for row in whole.unseen.rows} == held_out(grown)
    assert fedgpt2.evaluate(grown, "a.jsonl").held_out_loss == pytest.approx(grown.val_loss()[1], rel=0.05)


def test_the_baseline_stays_although_the_initial_model_is_overwritten(train, project):
    run, _ = train()
    before = fedgpt2.evaluate(run, answers=True).baseline.rows
    (project / "model" / "model.safetensors").write_bytes(b"")
    assert fedgpt2.evaluate(run, answers=True).baseline.rows == before


def test_weights_that_training_has_made_worse_do_not_replace_the_initial_ones(train, project):
    good, _ = train(rounds=0, epochs=8, optimizer__lr=0.01)
    save(project / "b.jsonl", lines({"question": f"What follows {i}?", "answer": "zzz"} for i in range(200, 240)))
    write_rows(project / "val.jsonl", range(300, 330))
    settings = {"data__source": "b.jsonl", "data__held_out": "val.jsonl", "optimizer__lr": 0.01}
    worse, said = train("worse", model__init=good, rounds=0, epochs=2, **settings)
    losses = [fedgpt2.evaluate(folder, "val.jsonl").loss for folder in (good.path / "export", worse.path / "export")]
    assert losses[1] == pytest.approx(losses[0])
    assert losses[0] < fedgpt2.evaluate(worse.path / "export-last", "val.jsonl").loss
    assert "initial weights" in said
