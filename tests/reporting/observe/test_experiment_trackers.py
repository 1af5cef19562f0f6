"""Losses for TensorBoard, read back with its own reader."""

import shutil
import sys
from unittest.mock import Mock

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from tensorboard.util.tensor_util import make_ndarray

from fedgpt2.config import PRESETS
from fedgpt2.errors import UsageError
from fedgpt2.reporting.observe.experiment_trackers import scalars_to
from fedgpt2.reporting.observe.observer import RunStart
from fedgpt2.run.run_info import Identity, RunInfo, write_info
from fedgpt2.types import Digest
from tests.support.records import round_record


def write_rounds(library, folder):
    """Resume a run after 2 rounds and 500 tokens, for two rounds of 100 tokens."""
    folder.mkdir(exist_ok=True)
    info = RunInfo(
        run_id="a" * 64,
        identity=Identity(preset="tiny", seed=0, state_codec="fp32", optimizer="adamw"),
        seed=0,
        manifest_digest=Digest("c" * 64),
        evaluation_key_sha256="d" * 64,
        settings={"optimizer": {"lr": 0.25}, "wallet": {"name": "mine"}},
        model=PRESETS["tiny"],
        versions={},
    )
    write_info(folder, info)
    notices = []
    with scalars_to(library, notices.append) as scalars:
        scalars.started(RunStart(run_dir=str(folder), resumed_after=2, trained=500))
        scalars.round_done(round_record(3, tokens=100, train_loss=9.0))
        scalars.round_done(round_record(4, tokens=100, train_loss=8.0, val_loss=9.5))
    assert notices == []


def test_tensorboard_plots_against_tokens(tmp_path):
    write_rounds("tensorboard", tmp_path)
    read = EventAccumulator(str(tmp_path / "tensorboard"))
    read.Reload()
    train = [(event.step, float(make_ndarray(event.tensor_proto))) for event in read.Tensors("loss/train")]
    assert train == [(600, 9.0), (700, 8.0)]
    assert [event.step for event in read.Tensors("loss/held-out")] == [700]


@pytest.fixture
def wandb(monkeypatch):
    """A stand-in for the library; `tests_integration` has the real one."""
    library = Mock(run=None, Error=OSError)
    monkeypatch.setitem(sys.modules, "wandb", library)
    monkeypatch.delenv("WANDB_RUN_ID", raising=False)
    return library


def test_wandb_has_one_run_for_each_run_directory_even_after_a_move(tmp_path, wandb):
    write_rounds("wandb", tmp_path / "run")
    write_rounds("wandb", tmp_path / "run")
    write_rounds("wandb", (tmp_path / "run").rename(tmp_path / "moved"))
    write_rounds("wandb", shutil.copytree(tmp_path / "moved", tmp_path / "copy"))
    first, restarted, moved, copied = (call.kwargs["id"] for call in wandb.init.call_args_list)
    assert first == restarted == moved != copied
    run = wandb.init.return_value
    assert run.config.update.call_args.args == ({"optimizer": {"lr": 0.25}},)
    assert run.log.call_args.args[0]["tokens"] == 700
    assert "step" not in run.log.call_args.kwargs  # W&B would drop the rounds that are repeated after a crash
    assert run.finish.call_count == 4


def test_the_callers_wandb_run_keeps_its_steps_and_stays_open(tmp_path, wandb):
    wandb.run = wandb.init.return_value
    write_rounds("wandb", tmp_path)
    assert wandb.run.log.call_args.args[0]["tokens"] == 700
    assert "step" not in wandb.run.log.call_args.kwargs
    assert not wandb.run.finish.called


def test_an_unknown_library_is_refused():
    with pytest.raises(UsageError, match="one of tensorboard, wandb"), scalars_to("paper", print):
        pass


def test_an_error_is_a_notice(tmp_path):
    notices = []
    (tmp_path / "run").write_text("not a folder")
    with scalars_to("tensorboard", notices.append) as scalars:
        scalars.started(RunStart(run_dir=str(tmp_path / "run")))
        scalars.round_done(round_record(1))
    assert [line.partition(":")[0] for line in notices] == ["--run.scalars"]
