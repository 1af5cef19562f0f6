"""`fedgpt2 export --adapter` says which servers cannot use the adapter."""

import pytest

from fedgpt2.cli.main import main
from tests.model.lora.bases import save_base
from tests.model.pretrained.bases.test_adapter_folders import simulated


@pytest.mark.slow
@pytest.mark.usefixtures("short_samples")
@pytest.mark.parametrize("family", ["gpt2", "llama"])
def test_only_an_adapter_for_gpt2_must_be_merged(tmp_path, words, capsys, family):
    run = simulated(tmp_path / "run", save_base(tmp_path / "base", family), words)
    for flags in ([], ["--adapter"]):
        assert main(["export", "--run.dir", str(run), "--out", str(tmp_path / f"out{len(flags)}"), *flags]) == 0
        assert ("vLLM" in capsys.readouterr().out) == (family == "gpt2" and bool(flags))
