"""Weights & Biases gets the losses of a run, here without a connection."""

import sys

import pytest
import wandb
from tests.reporting.observe.test_experiment_trackers import write_rounds

pytestmark = pytest.mark.filterwarnings("default")  # those of wandb


@pytest.fixture(autouse=True)
def offline(monkeypatch):
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_SILENT", "true")
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    monkeypatch.setenv("WANDB_PROJECT", "my-project")
    yield
    wandb.teardown()


def test_a_restart_continues_the_run_in_the_users_project(tmp_path):
    write_rounds("wandb", tmp_path)
    write_rounds("wandb", tmp_path)
    files = list(tmp_path.glob("wandb/offline-run-*/run-*.wandb"))
    assert len({file.name for file in files}) == 1
    written = b"".join(file.read_bytes() for file in files)
    assert all(word in written for word in (b"loss/held-out", b"tokens", b"my-project", b"optimizer"))


def test_the_callers_run_gets_the_losses_and_goes_on(tmp_path):
    with wandb.init(dir=tmp_path, config={"optimizer": "theirs"}, settings={"reinit": "finish_previous"}) as run:
        run.log({"before": 1})
        write_rounds("wandb", tmp_path / "run")
        run.log({"after": 1})
        assert run.step == 4
        assert run.summary["tokens"] == 700
        assert run.config["optimizer"] == "theirs"
        assert run.config["fedgpt2"] == {"optimizer": {"lr": 0.25}}


def test_it_gets_no_console_command_or_name_of_the_machine(tmp_path, monkeypatch):
    monkeypatch.setattr("sys.argv", ["fedgpt2", "train", "--data.source", "private-rows.csv"])
    monkeypatch.setattr("socket.gethostname", lambda: "private-machine")
    log = wandb.Run.log

    def printing(run, *arguments, **options):
        sys.stdout.write("private-site has a validation loss\n")
        log(run, *arguments, **options)

    monkeypatch.setattr(wandb.Run, "log", printing)
    write_rounds("wandb", tmp_path)
    files = [*tmp_path.glob("wandb/offline-run-*/run-*.wandb"), *tmp_path.glob("wandb/offline-run-*/files/*")]
    written = b"".join(file.read_bytes() for file in files)
    assert b"loss/held-out" in written
    assert b"private-" not in written
