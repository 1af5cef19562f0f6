"""Losses for TensorBoard, read back with its own reader."""

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from tensorboard.util.tensor_util import make_ndarray

from fedgpt2.errors import UsageError
from fedgpt2.reporting.observe.observer import RunStart
from fedgpt2.reporting.observe.scalars import scalars_to
from tests.support.records import round_record


def test_tensorboard_gets_the_losses(tmp_path):
    notices = []
    with scalars_to("tensorboard", notices.append) as scalars:
        scalars.started(RunStart(run_dir=str(tmp_path)))
        for number in (1, 2):
            scalars.round_done(round_record(number, train_loss=10.0 - number, val_loss=9.5 if number == 2 else None))
    assert notices == []
    read = EventAccumulator(str(tmp_path / "tensorboard"))
    read.Reload()
    train = [(event.step, float(make_ndarray(event.tensor_proto))) for event in read.Tensors("loss/train")]
    assert train == [(1, 9.0), (2, 8.0)]
    assert [event.step for event in read.Tensors("loss/held-out")] == [2]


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
