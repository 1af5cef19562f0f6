"""How the data of a migrated run is confirmed, or gives way to today's reading."""

import json

import pytest

import fedgpt2
from fedgpt2.data.manifest import read_manifest
from fedgpt2.errors import RunDirectoryError
from fedgpt2.run.migration import manifest as reading
from tests.api.test_validation import trained
from tests.federation.federation import write_corpus
from tests.released.archives import unpack

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("short_samples")]


@pytest.fixture(autouse=True)
def inside(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_corpus(tmp_path / "corpus.txt")


def rounds_of(export):
    return json.loads((export / "run.json").read_text())["rounds"]


@pytest.mark.parametrize("name", ["direct", "chats"])
def test_a_run_with_todays_reading_keeps_its_manifest_and_its_validation(tmp_path, name):
    stored = read_manifest(unpack(name, tmp_path))
    assert fedgpt2.evaluate(name, only_held_out=True).tokens
    run, said = trained(tmp_path, name, rounds=10)
    assert read_manifest(run.path).text_digest() == stored.text_digest()
    assert 10 in run.val_loss()
    assert not run.facts.get("reading_unconfirmed")
    assert not (run.path / "export-best").exists()
    assert "today's reading" not in said


@pytest.mark.parametrize(
    ("name", "file"), [("direct", "corpus.txt"), ("chats", "chats.jsonl"), ("trained", "corpus.txt")]
)
def test_an_edited_file_is_no_other_reading(tmp_path, name, file):
    stored = read_manifest(unpack(name, tmp_path))
    (tmp_path / file).write_text("".join((tmp_path / file).read_text().splitlines(keepends=True)[3:]))
    with pytest.raises(RunDirectoryError, match="another data set"):
        trained(tmp_path, name, rounds=10)
    assert read_manifest(tmp_path / name) == stored


def test_a_run_with_slots_gets_shuffled_epochs_and_keeps_its_held_out_data(tmp_path):
    before = fedgpt2.open_run(unpack("trained", tmp_path))
    stored, tokens = read_manifest(before.path), sum(record.progress for record in before.records())
    assert fedgpt2.evaluate("trained", only_held_out=True).tokens

    run, said = trained(tmp_path, "trained", rounds=10, run__patience=3)

    assert "shuffled epochs" in said
    assert read_manifest(run.path).shuffled
    assert read_manifest(run.path).files == stored.files
    assert 10 in run.val_loss()
    assert sum(record.progress for record in run.records()) > tokens
    assert rounds_of(run.path / "export-best") <= 8 < rounds_of(run.path / "export")
    assert "shuffled epochs" not in trained(tmp_path, "trained", rounds=11)[1]


@pytest.mark.parametrize("step", ["write_durably", "write_recipe", "write_info", "write_manifest", "open"])
def test_after_a_kill_the_next_start_completes_the_change(tmp_path, monkeypatch, step):
    run = unpack("project", tmp_path) / "whole"
    earlier = fedgpt2.open_run(run).val_loss()

    def killed(*_, **__):
        raise RunDirectoryError("killed")

    with monkeypatch.context() as patch:
        if step == "open":
            patch.setattr("fedgpt2.validator.startup.open_run_directory", killed)
        else:
            patch.setattr(reading, step, killed)
        with pytest.raises(RunDirectoryError, match="killed"):
            trained(run.parent, "whole", rounds=4)

    after, _ = trained(run.parent, "whole", rounds=4)
    assert after.val_loss() == earlier
    assert rounds_of(run / "export-best") in earlier
    assert rounds_of(run / "export") == 4
