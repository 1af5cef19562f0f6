"""A model that arrives again is no new one."""

import pytest
import torch
from safetensors.torch import save_file

from fedgpt2.miner.final_model import keeping_earlier_model


@pytest.mark.parametrize(("value", "is_kept"), [(1.0, False), (2.0, True)])
def test_an_earlier_model_is_kept_only_if_its_values_differ(tmp_path, value, is_kept):
    file = tmp_path / "run" / "model.safetensors"
    file.parent.mkdir()
    save_file({"a": torch.ones(4)}, file, {"one": "note"})
    with keeping_earlier_model(file.parent) as lines:
        file.unlink()
        save_file({"a": torch.full((4,), value)}, file, {"another": "note"})
    assert (tmp_path / "earlier").exists() == bool(lines) == is_kept
