"""A run needs neither its files, nor the cache, nor any reader again."""

import shutil
from functools import partial
from pathlib import Path

import pytest

import fedgpt2
from fedgpt2.api.run_data import corpus_of
from fedgpt2.data.formats.open_file import OpenFile
from fedgpt2.errors import RunDirectoryError
from tests.api.test_validation import trained
from tests.data.records.test_kept import ROWS, row_groups, write_lines

pytestmark = [pytest.mark.usefixtures("short_samples", "in_fp32")]

NEW = {"model__preset": "1x1x8x64x300", "optimizer__batch": 128, "run__eval_every": 2}


@pytest.fixture
def train(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_lines(Path("rows.jsonl"), ROWS)
    return lambda *name, **flags: partial(trained, tmp_path, data__cache="cache")(*name, **flags)[0]


def held_out(model, *data):
    answers = fedgpt2.evaluate(model, *data, answers=True, only_held_out=True, baseline="none", tokens=1)
    return [(row.question, row.expected) for row in answers.rows]


def weights(run):
    return max(run.path.glob("checkpoints/*/model.safetensors")).read_bytes()


@pytest.mark.parametrize("lost", ["file", pytest.param("readers", marks=pytest.mark.slow)])
def test_a_run_goes_on_to_the_same_bits_with_the_same_questions(train, monkeypatch, lost):
    train(data__source="rows.jsonl", rounds=2, checkpoint__keep=1, **NEW)
    fedgpt2.backup("run", "copy")
    usual = train(rounds=4)
    asked, loss = held_out("run"), fedgpt2.evaluate("run", only_held_out=True).loss
    whole = fedgpt2.evaluate("run", "rows.jsonl").loss
    for cache in (Path("cache"), Path("~/.cache/fedgpt2/text").expanduser()):
        shutil.rmtree(cache)
    if lost == "file":
        Path("rows.jsonl").unlink()
    else:
        monkeypatch.delattr(OpenFile, "_read")

    run = train("copy", rounds=4)

    assert weights(run) == weights(usual)
    assert run.val_loss() == usual.val_loss()
    assert held_out("copy") == held_out("copy/export") == asked != []
    assert fedgpt2.evaluate("copy", only_held_out=True).loss == loss
    assert fedgpt2.evaluate("copy", "rows.jsonl").loss == whole
    assert corpus_of(run).size(0)
    assert not [path for path in (run.path / "export").rglob("*") if "records" in path.name or "kept" in path.name]


@pytest.mark.slow
def test_a_run_on_row_groups_goes_on_without_them(train, monkeypatch):
    row_groups(Path())
    train(data__source="a.parquet", rounds=2, checkpoint__keep=1, **NEW | {"model__preset": "1x1x8x64"})
    fedgpt2.backup("run", "copy")
    usual = train(rounds=3)
    shutil.rmtree("cache")
    Path("a.parquet").unlink()
    monkeypatch.delattr(OpenFile, "_read")

    assert weights(train("copy", rounds=3)) == weights(usual)


@pytest.mark.slow
def test_the_miners_of_train_need_no_file(train):
    train(data__source="rows.jsonl", rounds=1, **NEW)
    Path("rows.jsonl").unlink()
    run = train(rounds=2, direct="off")
    assert [miner.admitted for miner in list(run.records())[-1].miners] == [True]


@pytest.mark.slow
def test_a_changed_file_is_noticed(train):
    train(data__source="rows.jsonl", rounds=1, **NEW)
    write_lines(Path("rows.jsonl"), ROWS[1:])
    with pytest.raises(RunDirectoryError, match="another data set"):
        train(rounds=2)
    Path("rows.jsonl").unlink()
    assert train(rounds=2).checkpoints


@pytest.mark.slow
def test_a_new_run_goes_on_from_it_without_the_file(train):
    train(data__source="rows.jsonl", rounds=1, **NEW)
    asked = held_out("run")
    Path("rows.jsonl").unlink()

    train("next", model__init="run", data__source="rows.jsonl", rounds=1)

    shutil.rmtree("run/kept-rows")
    assert held_out("next") == asked


@pytest.mark.slow
def test_a_new_run_reports_no_trained_row_that_it_spells_otherwise(train):
    train(data__source="rows.jsonl", rounds=1, **NEW)
    train("next", model__init="run", data__source="rows.jsonl", data__column="id,answer", rounds=1)
    with pytest.raises(fedgpt2.FedGPT2Error, match="may have been trained on all"):
        held_out("next")


@pytest.mark.slow
def test_data_from_memory_stays_only_as_records(train):
    run = train(data__source=ROWS, rounds=1, **NEW)
    asked = held_out("run")
    assert not (run.path / "records").exists()
    shutil.rmtree("cache")

    train(rounds=2)
    train(data__source=ROWS, rounds=3)

    assert held_out("run") == held_out("run", ROWS) == asked
    assert not (run.path / "records").exists()
    with pytest.raises(RunDirectoryError, match="another data set"):
        train(data__source=ROWS[1:], rounds=4)
