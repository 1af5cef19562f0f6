"""Weights & Biases gets the losses of a run, here without a connection."""

import pytest
from tests.support.records import round_record

from fedgpt2.reporting.observe.observer import RunStart
from fedgpt2.reporting.observe.scalars import scalars_to


@pytest.mark.filterwarnings("default")  # those of wandb
def test_an_offline_run_is_written(tmp_path, monkeypatch):
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_SILENT", "true")
    with scalars_to("wandb", print) as scalars:
        scalars.started(RunStart(run_dir=str(tmp_path)))
        scalars.round_done(round_record(1, val_loss=9.5))
    (written,) = tmp_path.glob("wandb/offline-run-*/run-*.wandb")
    assert b"loss/held-out" in written.read_bytes()
