"""Runs whose unchanged files are now read otherwise go on with the rows, and the validation loss, that they had."""

import json
import shutil
from pathlib import Path

import openpyxl
import pytest

import fedgpt2
from fedgpt2.api.provenance import answers_advice
from fedgpt2.config import DataSource
from fedgpt2.data.manifest import read_manifest
from fedgpt2.data.sources import corpus_for
from fedgpt2.errors import CorpusError, FedGPT2Error, RunDirectoryError
from fedgpt2.run.migration.in_place import upgrade
from fedgpt2.run.recipe import read_recipe
from fedgpt2.run.tokenizer import stored_tokenizer
from fedgpt2.validator.migrated_accounts import RANKING_CONVERSION
from tests.api.test_validation import trained
from tests.released.archives import TABLE_RUNS, unpack
from tests.released.make_tables import ROWS, question

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("short_samples", "in_fp32")]

FILES = {name: file for runs in TABLE_RUNS.values() for name, file in runs.items()}


@pytest.fixture(autouse=True)
def inside(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def contents(folder):
    """Return the files of a run, but for the locks and logs that any start leaves."""
    files = (path for path in folder.rglob("*") if path.is_file() and not {"lock", "logs"} & {*path.parts})
    return {path: path.read_bytes() for path in files}


def released_loss(name):
    """Return the validation loss after round 4, as the release that wrote the run went on."""
    return json.loads(Path(f"{name}.resumed.jsonl").read_text().splitlines()[-1])["val_loss"]


def held_out(name):
    answers = fedgpt2.evaluate(name, answers=True, baseline="none", tokens=1)
    return [(row.question, row.expected) for row in answers.rows]


def append_rows(file):
    with open(file, "a") as table:
        table.writelines(f"{question(number)},desk 1\n" for number in range(ROWS, 3 * ROWS))


@pytest.mark.parametrize("name", sorted(FILES.keys() - {"thought"}))
def test_a_run_goes_on_as_its_release_would(tmp_path, name):
    stored = read_manifest(unpack(name, tmp_path))
    earlier = fedgpt2.open_run(name).val_loss()

    run, _ = trained(tmp_path, name, rounds=4, data__source=FILES[name])

    assert read_manifest(run.path).text_digest() == stored.text_digest()
    assert run.val_loss() == earlier | {4: pytest.approx(released_loss(name), rel=1e-4)}
    assert not (run.path / "export-best").exists()


@pytest.mark.parametrize(("name", "answers"), [("floats", {"0.0", "1.0", "2.0"}), ("classes", {"0", "1"})])
def test_the_held_out_questions_are_the_same_before_and_after(tmp_path, name, answers):
    run = unpack(name, tmp_path)
    stored = contents(run)
    before, loss = held_out(name), fedgpt2.evaluate(name, only_held_out=True).loss
    assert contents(run) == stored
    assert {expected for _, expected in before} <= answers

    _, said = trained(tmp_path, name, rounds=2)

    assert "kept-rows" in said
    assert held_out(name) == before
    assert fedgpt2.evaluate(name, only_held_out=True).loss == pytest.approx(loss)


def test_kept_rows_need_neither_a_former_reader_nor_the_cache_again(tmp_path, monkeypatch):
    unpack("floats", tmp_path)
    trained(tmp_path, "floats", rounds=3, data__cache="first-cache")
    fedgpt2.backup("floats", "copy")
    shutil.rmtree("first-cache")
    monkeypatch.delattr("fedgpt2.run.migration.readers.FormerFile")

    run, said = trained(tmp_path, "copy", rounds=4, data__cache="second-cache")

    assert 4 in run.val_loss()
    assert "kept-rows" not in said + (run.path / "export" / "run.json").read_text()


def test_a_miner_with_its_own_copy_reads_the_kept_rows(tmp_path):
    unpack("classes", tmp_path)
    run, _ = trained(tmp_path, "classes", rounds=3)
    manifest, tokenizer = read_manifest(run.path), stored_tokenizer(run.path, fedgpt2.config.Model())
    shutil.copytree(run.path / "kept-rows", "rows")
    shutil.copy("classes.parquet", "mine.parquet")

    corpus = corpus_for(DataSource("mine.parquet", kept_rows="rows"), manifest, tokenizer)

    assert corpus.size(0)
    corpus.close()


def test_the_miners_of_train_read_the_kept_rows(tmp_path):
    unpack("floats", tmp_path)
    run, _ = trained(tmp_path, "floats", rounds=3, direct="off")
    assert [miner.admitted for miner in list(run.records())[-1].miners] == [True]


def test_a_run_that_an_earlier_migration_has_stranded_goes_on(tmp_path):
    upgrade(unpack("floats", tmp_path), print, RANKING_CONVERSION)
    run, _ = trained(tmp_path, "floats", rounds=4)
    assert run.val_loss()[4] == pytest.approx(released_loss("floats"), rel=1e-4)


@pytest.mark.parametrize("fault", ["edited", "missing", "other flag"])
@pytest.mark.parametrize("name", ["floats", "log"])
def test_a_run_that_cannot_go_on_stays_as_it_was(tmp_path, name, fault):
    run, file = unpack(name, tmp_path), Path(FILES[name])
    if fault == "edited":
        file.write_text(file.read_text().replace("icket 1", "icket 0"))
    elif fault == "missing":
        file.unlink()
    stored = contents(run)

    with pytest.raises(FedGPT2Error) as refusal:
        trained(tmp_path, name, rounds=4, **({"run__seed": 7} if fault == "other flag" else {}))

    assert contents(run) == stored
    assert "fedgpt2-" not in str(refusal.value)  # the temporary folder in which the run was checked


def test_kept_rows_hide_no_later_edit(tmp_path):
    unpack("floats", tmp_path)
    trained(tmp_path, "floats", rounds=3)
    file = Path("floats.jsonl")
    file.write_text(file.read_text().replace("icket 1", "icket 0"))
    with pytest.raises(RunDirectoryError, match="another data set"):
        trained(tmp_path, "floats", rounds=4)


def test_a_mended_mask_keeps_the_held_out_rows(tmp_path):
    stored = read_manifest(unpack("thought", tmp_path))
    before = held_out("thought")

    run, _ = trained(tmp_path, "thought", rounds=4)

    assert read_manifest(run.path).files != stored.files
    assert run.val_loss()[4] == pytest.approx(released_loss("thought"), rel=0.1)
    assert held_out("thought") == before


def test_a_mended_mask_is_no_excuse_for_an_edit(tmp_path):
    unpack("thought", tmp_path)
    file = Path("thought.jsonl")
    file.write_text(file.read_text().replace("icket 1", "icket 0"))
    with pytest.raises(RunDirectoryError, match="another data set"):
        trained(tmp_path, "thought", rounds=4)


@pytest.mark.parametrize("is_migrated", [False, True])
def test_a_new_run_reports_no_row_that_was_trained_on_in_another_spelling(tmp_path, is_migrated):
    unpack("book", tmp_path)
    before = {asked.lstrip("0") for asked, _ in held_out("book")}
    if is_migrated:
        trained(tmp_path, "book", rounds=3)
    book = openpyxl.load_workbook("book.xlsx")
    book["test"].title = "more"  # so that the rows are held out by their draws
    book.save("book.xlsx")

    trained(tmp_path, "new", rounds=1, model__init="book", data__source="book.xlsx")

    assert {asked.lstrip("0") for asked, _ in held_out("new")} <= before


def test_a_migrated_run_knows_its_rows_when_more_are_added(tmp_path):
    unpack("plain", tmp_path)
    before = {asked for asked, _ in held_out("plain")}
    _, said = trained(tmp_path, "plain", rounds=3)
    assert "former rows" not in said
    append_rows("plain.csv")

    run, _ = trained(tmp_path, "new", rounds=1, model__init="plain", data__source="plain.csv")

    assert 1 in run.val_loss()
    new = {question(number) for number in range(ROWS, 3 * ROWS)}
    asked = {asked for asked, _ in held_out("new")}
    assert asked <= before | new
    assert len(asked) > len(before)


def test_a_run_whose_rows_are_unknown_advises_no_held_out_questions(tmp_path):
    unpack("plain", tmp_path)
    append_rows("plain.csv")

    run, _ = trained(tmp_path, "new", rounds=1, model__init="plain", data__source="plain.csv")

    assert not read_recipe(run.path).sides.earlier.is_complete
    assert "held-out" not in answers_advice(run.path)
    with pytest.raises(CorpusError, match="may have been trained on all"):
        held_out("new")
