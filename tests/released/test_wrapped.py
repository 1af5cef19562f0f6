"""A run of ed2887e on a model that an earlier transformers has described."""

import pytest
import torch
from safetensors.torch import load_file

import fedgpt2
from fedgpt2.api.language_model import open_any
from fedgpt2.cli.main import main
from fedgpt2.data.manifest import read_manifest
from fedgpt2.errors import UsageError
from tests.model.families.any_type import assert_same_logits
from tests.model.families.conftest import examined_here  # noqa: F401
from tests.model.families.models import in_transformers
from tests.released.archives import WRAPPED_FLAGS, unpack


@pytest.mark.slow
@pytest.mark.usefixtures("examined_here")
def test_it_goes_on_with_todays_masks_and_is_exported_in_both_forms(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run = unpack("wrapped", tmp_path)
    manifest = read_manifest(run)
    fedgpt2.export(run, "text", form="text")
    torch.testing.assert_close(load_file("text/model.safetensors"), load_file("wrapped/export/model.safetensors"))
    whole = [fedgpt2.evaluate(each, "wrapped.jsonl") for each in (run, "wrapped/export")]
    assert whole[0].loss == pytest.approx(whole[1].loss)
    for each in (run, "wrapped/export"):  # the empty thoughts change the hashes by which conversations are held out
        with pytest.raises(UsageError, match="may have been trained on"):
            fedgpt2.evaluate(each, "wrapped.jsonl", only_held_out=True)

    assert main(["train", *WRAPPED_FLAGS, "--rounds", "4", "--wallet.path", "wallets"]) == 0
    assert read_manifest(run).files != manifest.files
    assert fedgpt2.export(run, "whole", form="published", bases=["wrapped-base"]).round == 4
    assert load_file("whole/model.safetensors").keys() == load_file("wrapped-base/model.safetensors").keys()
    assert_same_logits(open_any(run).network, in_transformers("whole"))
