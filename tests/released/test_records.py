"""Runs of 0.9.0 get their records: from today's reading, from what they have kept, or from the cache."""

import re
import shlex
import shutil
from pathlib import Path

import pytest

import fedgpt2
from fedgpt2.cli.main import main
from fedgpt2.config import DataSource
from fedgpt2.data.formats.open_file import OpenFile
from fedgpt2.data.manifest import read_manifest
from fedgpt2.data.preparation.user_files import Files
from fedgpt2.errors import CorpusError, RunDirectoryError, UsageError
from fedgpt2.run.migration.cached_pages import possible_names
from tests.api.test_validation import trained
from tests.released.archives import unpack
from tests.released.test_kept_rows import contents, held_out, inside, released_loss  # noqa: F401  (a fixture)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("short_samples", "in_fp32")]


def put_into_cache(run):
    """Give the pages that the release has prepared the name that follows from the unpacked file."""
    files = Files.of(DataSource("marked.jsonl", cache="cache"), print)
    prepared = files.store.folder / "prepared"
    prepared.mkdir()
    shutil.copy("marked.prepared", prepared / next(possible_names(files, read_manifest(run))))


def test_todays_reading_is_kept_and_a_missing_file_postpones_that(tmp_path, monkeypatch):
    run = unpack("plain", tmp_path)
    Path("plain.csv").rename("away.csv")
    stored = contents(run)
    with pytest.raises(CorpusError, match="needs its data once more"):
        trained(tmp_path, "plain", rounds=3)
    assert contents(run) == stored

    Path("away.csv").rename("plain.csv")
    trained(tmp_path, "plain", rounds=3)
    Path("plain.csv").unlink()
    monkeypatch.delattr(OpenFile, "_read")

    assert 4 in trained(tmp_path, "plain", rounds=4, data__cache="other")[0].val_loss()


def test_the_rows_that_it_has_kept_become_records(tmp_path):
    run = unpack("lined", tmp_path)
    before = held_out("lined")

    resumed, _ = trained(tmp_path, "lined", rounds=4)

    assert resumed.val_loss()[4] == pytest.approx(released_loss("lined"), rel=1e-4)
    assert [file.name for file in (run / "kept-rows").iterdir()] == ["records"]
    Path("book.xlsx").unlink()
    assert held_out("lined") == before


def test_its_copy_of_data_from_memory_becomes_records(tmp_path):
    run = unpack("passed", tmp_path)
    before = held_out("passed")

    trained(tmp_path, "passed", rounds=3)

    assert not (run / "records").exists()
    assert 4 in trained(tmp_path, "passed", rounds=4, data__cache="other")[0].val_loss()
    assert held_out("passed") == before


def test_it_goes_on_with_the_rows_in_its_cache(tmp_path):
    run = unpack("marked", tmp_path)
    put_into_cache(run)

    _, said = trained(tmp_path, "marked", rounds=3, data__cache="cache")
    assert "former rows" in said
    assert {question for question, _ in held_out("marked")}
    shutil.rmtree("cache")
    Path("marked.jsonl").unlink()
    resumed, _ = trained(tmp_path, "marked", rounds=4, data__cache="cache")

    assert resumed.val_loss()[4] == pytest.approx(released_loss("marked"), rel=1e-2)


@pytest.mark.parametrize("goes_on", [False, True])
def test_an_export_outside_its_run_calls_no_trained_row_held_out(tmp_path, goes_on):
    run = unpack("marked", tmp_path)
    if goes_on:
        put_into_cache(run)
        trained(tmp_path, "marked", rounds=3, data__cache="cache")
    export = fedgpt2.export("marked", "model").path
    shutil.rmtree(run)

    for how in ({}, {"answers": True}):
        with pytest.raises(UsageError, match="may have been trained on"):
            fedgpt2.evaluate(export, "marked.jsonl", only_held_out=True, **how)


def test_the_export_of_a_run_that_is_read_as_before_finds_its_held_out_rows(tmp_path):
    run = unpack("plain", tmp_path)
    trained(tmp_path, "plain", rounds=3)
    export = fedgpt2.export("plain", "model").path
    shutil.rmtree(run)

    assert fedgpt2.evaluate(export, "plain.csv", only_held_out=True).tokens


def test_the_cache_hides_no_edit(tmp_path):
    put_into_cache(unpack("marked", tmp_path))
    file = Path("marked.jsonl")
    file.write_text(file.read_text().replace("desk 1", "desk 7"))
    with pytest.raises(RunDirectoryError, match="another data set"):
        trained(tmp_path, "marked", rounds=3, data__cache="cache")


def test_a_run_that_has_misread_opens_and_says_how_to_go_on(tmp_path):
    run = unpack("marked", tmp_path)
    stored = contents(run)
    unseen = {question for question, _ in held_out("marked")}

    with pytest.raises(RunDirectoryError, match="has misread") as refusal:
        trained(tmp_path, "marked", rounds=4)

    assert contents(run) == stored
    assert fedgpt2.sample("marked", "What", tokens=2)
    assert fedgpt2.export("marked", "model").path.is_dir()
    command = shlex.split(re.fullmatch(r".*from its weights with: fedgpt2 (.*)", str(refusal.value))[1])
    assert not main([*command, "--rounds", "1", "--validator.port", "0", "--dashboard.port", "0", "--device", "cpu"])
    assert {question for question, _ in held_out("marked-2")} <= unseen
