"""How the validation loss ends a run of `train`, and chooses its export."""

import json
import re
from functools import partial

import pytest

import fedgpt2
from fedgpt2.errors import UsageError
from fedgpt2.reporting.observe.lines import Lines
from tests.data.writers import lines, save

pytestmark = pytest.mark.usefixtures("short_samples")


def trained(folder, name="run", **flags):
    """Train alone, without ports; return the run and its lines. `flags` are named with two underscores for the dot."""
    said = []
    usual = {"device": "cpu", "run.dir": folder / name, "run.threads": 1, "validator.port": 0, "dashboard.port": 0}
    given = usual | {key.replace("__", "."): value for key, value in flags.items()}
    return fedgpt2.train(observer=Lines(said.append), **given), "\n".join(said)


@pytest.fixture
def train(tmp_path):
    """The validation answers contradict the others, so their loss falls at first and then rises."""
    for name, answer, count in (("train", "yes", 8), ("val", "no", 4)):
        records = [{"question": str(number), "answer": f"I say {answer}"} for number in range(count)]
        save(tmp_path / "data" / f"{name}.jsonl", lines(records))
    model = {"model__preset": "1x1x16x64", "model__vocabulary": 257}
    optimizer = {"optimizer__name": "adamw", "optimizer__lr": 0.05, "optimizer__batch": 128, "optimizer__warmup": 0}
    return partial(trained, tmp_path, data__source=tmp_path / "data", **model, **optimizer)


def exported_tokens(folder):
    return json.loads((folder / "run.json").read_text())["tokens"]


@pytest.mark.slow
def test_a_typed_length_is_trained_to_its_end_unless_patience_is_typed_too(train):
    run, said = train(epochs=30)
    length = run.facts["settings"]["tokens"]
    assert exported_tokens(run.path / "export") < exported_tokens(run.path / "export-last") == length
    assert "export-last" in said
    stopped, _ = train("stopped", epochs=30, run__patience=3)
    assert exported_tokens(stopped.path / "export-last") < length
    assert next(run.records()).initial_val_loss == next(stopped.records()).initial_val_loss


@pytest.mark.slow
def test_the_validation_loss_is_that_of_the_whole_small_file(train, tmp_path):
    run, _ = train(rounds=2)
    measured = fedgpt2.evaluate(run, str(tmp_path / "data" / "val.jsonl"))
    assert run.val_loss()[2] == pytest.approx(measured.loss, abs=0.02)  # some CPUs evaluate in bf16


@pytest.mark.slow
def test_off_keeps_a_share_only_from_other_people(train):
    _, alone = train(rounds=1, data__held_out="off")
    assert "12 to train on" in alone
    with pytest.raises(UsageError, match=r"--model\.init"):
        train(rounds=2, data__share=True)
    _, shared = train("shared", rounds=1, data__held_out="off", data__share=True)
    assert re.search(r"12 in all: \d+ to train on, [2-4] held out", shared)
    assert "loss gate keeps" in shared
    assert max(train("shared", rounds=2)[0].checkpoints) == 2
