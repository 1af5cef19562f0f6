"""A run of 38efb05 on conversations, which it read as running text and split otherwise than today."""

import json
import shutil
import tarfile
from pathlib import Path

import pytest

import fedgpt2
from fedgpt2.data.manifest import read_manifest
from fedgpt2.errors import UsageError
from fedgpt2.reporting.observe.lines import Lines
from tests.released.archives import HERE
from tests.support.platforms import TAR_FILTER

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("short_samples")]


@pytest.fixture(autouse=True)
def unpacked(tmp_path, monkeypatch):
    with tarfile.open(HERE / "38efb05-conversations.tar.xz") as archive:
        archive.extractall(tmp_path, **TAR_FILTER)  # noqa: S202  (our own archive)
    monkeypatch.chdir(tmp_path)


def simulated(rounds):
    """Let the run go on; return its lines."""
    said = []
    model = {"preset": "1x1x8x16", "vocabulary": 300}
    data = {"source": "chat.jsonl", "cache": "cache"}
    fedgpt2.run_simulation(
        miners=2, rounds=rounds, model=model, data=data, run={"dir": "run"}, observer=Lines(said.append)
    )
    return "\n".join(said)


def assert_nothing_is_held_out(model):
    for how in ({}, {"answers": True}):
        with pytest.raises(UsageError, match="may have been trained on"):
            fedgpt2.evaluate(model, "chat.jsonl", only_held_out=True, **how)


def files():
    return {path: path.read_bytes() for path in Path("run").rglob("*") if path.is_file() and "-shm" not in path.name}


def test_it_is_measured_on_other_data_only_and_without_a_write():
    before = files()
    Path("other.txt").write_text("Another text, which it has not seen. " * 20)
    assert fedgpt2.evaluate("run", "other.txt").tokens
    assert_nothing_is_held_out("run")
    assert_nothing_is_held_out(fedgpt2.export("run", "export").path)
    assert files() == before


def test_it_goes_on_with_whole_conversations_and_never_reports_a_validation_loss_again():
    earlier = fedgpt2.open_run("run").val_loss()
    assert "no validation loss" in simulated(3)
    assert "no validation loss" in simulated(5)

    run = fedgpt2.open_run("run")
    assert [record.round for record in run.records()] == [1, 2, 3, 4, 5]
    assert run.val_loss() == earlier
    assert (read_manifest(run.path).packed, read_manifest(run.path).loss) == (True, "all")
    assert_nothing_is_held_out("run")
    export = fedgpt2.export("run", "export").path
    assert [point["round"] for point in json.loads((export / "run.json").read_text())["val_loss"]] == [*earlier]
    shutil.rmtree("run")
    assert_nothing_is_held_out(export)
