"""The history outlasts a round and a restart."""

import pytest
import torch
from safetensors.torch import load_file

import fedgpt2
from fedgpt2.run.checkpoints import Checkpoint, load, save
from fedgpt2.validator.aggregation.history import quarantined, updated


def test_a_quarantine_goes_on_after_a_checkpoint(tmp_path):
    hotkeys = ["a", "b", "c"]
    history = updated({}, hotkeys, list(torch.eye(3, 64)), [1.0] * 3, bytes(32))
    _, history = quarantined(history, hotkeys, [1])
    save(tmp_path, 7, Checkpoint({}, {}, {}, history=history))
    stored = load(tmp_path, "round-000007", {}, {}).history
    assert quarantined(stored, hotkeys, [])[0] == [1]


@pytest.mark.usefixtures("short_samples")
def test_the_running_means_of_a_run_hold_all_of_its_rounds(tmp_path, words):
    def weights_after(rounds):
        fedgpt2.run_simulation(
            observer=fedgpt2.Observer(),
            miners=5,
            rounds=rounds,
            model={"preset": "1x1x8x16x300"},
            data={"source": str(words), "cache": str(tmp_path)},
            run={"dir": str(tmp_path / str(rounds)), "threads": 1, "eval_windows": 1},
        )
        history = load_file(max((tmp_path / str(rounds)).rglob("history.safetensors")))
        return [float(values[-2]) for values in history.values()]

    first = weights_after(1)[0]  # what a round adds; the earlier ones decay by as much
    assert weights_after(3) == pytest.approx([1 - (1 - first) ** 3] * 5)
