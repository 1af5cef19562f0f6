"""The code on a model card of 0.5.0 opens a Gemma by its text class, which silently misreads the whole model."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

import fedgpt2
from fedgpt2.api.language_model import open_any
from fedgpt2.cli.main import main
from fedgpt2.errors import UsageError
from tests.model.families.any_type import assert_same_logits
from tests.model.families.conftest import examined_here  # noqa: F401
from tests.model.families.test_published import by_its_card, config_in
from tests.released.archives import GEMMA_FLAGS, unpack

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("examined_here", "in_fp32")]


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def go_on(name, rounds, *flags):
    argv = ["train", *GEMMA_FLAGS[name], "--run.dir", name, "--rounds", str(rounds), "--wallet.path", "wallets"]
    assert main([*argv, *flags]) == 0


def is_whole(folder):
    return "text_config" in config_in(Path(folder))


@pytest.mark.parametrize("name", GEMMA_FLAGS)
def test_the_released_card_gives_the_runs_logits_from_a_new_export(name, tmp_path):
    run = unpack(name, tmp_path)
    export = fedgpt2.export(run, "model")  # in the form of the export that the run has
    theirs = by_its_card(export, tmp_path / f"{name}.card.md")
    assert type(theirs).__name__.endswith("ForCausalLM")
    assert_same_logits(open_any(run).network, theirs)


@pytest.mark.parametrize("name", GEMMA_FLAGS)
def test_the_released_card_gives_the_runs_logits_after_it_has_gone_on(name, tmp_path):
    run = unpack(name, tmp_path)
    card = shutil.copy(run / "export" / "README.md", tmp_path)
    go_on(name, 3)
    assert json.loads((run / "export" / "run.json").read_text())["rounds"] == 3
    assert_same_logits(open_any(run).network, by_its_card(run / "export", card))


def test_train_is_told_the_form_once_and_its_line_names_the_class(tmp_path, capsys):
    run = unpack("gemma4", tmp_path)
    go_on("gemma4", 2, "--form", "published")  # no round is left
    assert is_whole(run / "export")
    assert "Gemma4ForCausalLM" in capsys.readouterr().out.splitlines()[-1]

    shutil.rmtree("gemma4-base")  # the export has the untrained parts too
    go_on("gemma4", 3, "--model.init", "")
    assert is_whole(run / "export")
    assert is_whole(fedgpt2.export(run, "model"))
    assert_same_logits(open_any(run).network, by_its_card(run / "export"))


def test_a_run_that_knows_only_the_digest_of_the_files_takes_nothing_from_changed_ones(tmp_path):
    run = unpack("gemma3", tmp_path)
    shutil.copytree("gemma3-base", "copy")
    tensors = load_file("copy/model.safetensors")
    save_file({name: torch.ones_like(each) for name, each in tensors.items()}, "gemma3-base/model.safetensors")
    with pytest.raises(UsageError, match="changed"):
        fedgpt2.export(run, "model", form="published", bases=["gemma3-base"])
    whole = load_file(fedgpt2.export(run, "model", form="published", bases=["copy"]).path / "model.safetensors")
    assert all(torch.equal(whole[name], each) for name, each in tensors.items() if "vision" in name)
