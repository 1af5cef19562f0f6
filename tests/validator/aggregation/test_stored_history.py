"""The history outlasts a restart."""

import torch

from fedgpt2.system.storage.checkpoints import Checkpoint, load, save
from fedgpt2.validator.aggregation.history import quarantined, updated


def test_a_quarantine_goes_on_after_a_checkpoint(tmp_path):
    hotkeys = ["a", "b", "c"]
    history = updated({}, hotkeys, list(torch.eye(3, 64)), [1.0] * 3, bytes(32))
    _, history = quarantined(history, hotkeys, [1])
    save(tmp_path, 7, Checkpoint({}, {}, {}, history=history))
    stored = load(tmp_path, "round-000007", {}, {}).history
    assert quarantined(stored, hotkeys, [])[0] == [1]
