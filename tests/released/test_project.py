"""A project of 8fc1136 on another machine: its runs go on, and find their base wherever they are now."""

import pytest
import torch
from safetensors.torch import load_file

import fedgpt2
from tests.api.test_validation import trained
from tests.model.pretrained.bases.conftest import move_to  # noqa: F401
from tests.released.archives import unpack


@pytest.mark.slow
@pytest.mark.usefixtures("short_samples")
def test_both_runs_go_on_and_the_first_does_not_destroy_the_base_of_the_second(tmp_path, move_to):  # noqa: F811
    project = unpack("project", tmp_path).rename(tmp_path / "renamed")
    earlier = fedgpt2.open_run(project / "whole").val_loss()
    whole, _ = trained(project, "whole", rounds=4)
    assert whole.val_loss() == earlier  # it has trained on the end of the book, which is now held out
    assert whole.load_model()[1] == 4

    move_to("another machine")
    merged = fedgpt2.export(project / "adapted", tmp_path / "merged").path
    then = load_file(project / "merged" / "model.safetensors")
    torch.testing.assert_close(load_file(merged / "model.safetensors"), then, rtol=0, atol=1e-6)
    move_to("a third machine")
    assert fedgpt2.sample(project / "adapted" / "export", tokens=3) == fedgpt2.sample(project / "adapted", tokens=3)
    adapted, _ = trained(project, "adapted", rounds=3, model__init=project / "whole", lora__rank=2)
    assert max(adapted.checkpoints) == 3
