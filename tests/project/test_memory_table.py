"""The table of models against memory in docs/gpus.md has the figures of `fedgpt2 plan`."""

import json
from pathlib import Path

import pytest

import fedgpt2
from fedgpt2.model.pretrained.config import model_config
from fedgpt2.model.tokenizer.bpe_training import train_bpe
from fedgpt2.model.tokenizer.interface import END_OF_TEXT
from tests.support.documents import ROOT

UNTIED = {"tie_word_embeddings": False}
# name: (ARCHITECTURE:LAYERSxHEADSxWIDTHxCONTEXTxVOCABULARY, key-value heads, width of the MLP, further settings)
MODELS = {
    "SmolLM2-135M": ("llama:30x9x576x8192x49152", 3, 1536, {}),
    "SmolLM2-360M": ("llama:32x15x960x8192x49152", 5, 2560, {}),
    "Qwen2.5-0.5B": ("qwen2:24x14x896x8192x151936", 2, 4864, {}),
    "Llama-3.2-1B": ("llama:16x32x2048x8192x128256", 8, 8192, {}),
    "Llama-3.2-3B": ("llama:28x24x3072x8192x128256", 8, 8192, {}),
    "Mistral-7B": ("mistral:32x32x4096x8192x32000", 8, 14336, UNTIED),
    "Llama-3.1-8B": ("llama:32x32x4096x8192x128256", 8, 14336, UNTIED),
    "Qwen2.5-14B": ("qwen2:48x40x5120x8192x152064", 8, 13824, UNTIED),
}


def row(name: str, folder: Path) -> str:
    """Return a model's row. `plan` reads only its configuration and a tokeniser, which are written to `folder`."""
    sizes, heads, mlp, further = MODELS[name]
    options = json.dumps({"num_key_value_heads": heads, "intermediate_size": mlp, **further})
    shape = fedgpt2.config.Model(sizes + options).shape
    (folder / "config.json").write_text(json.dumps(model_config(shape)))
    (folder / "tokenizer.json").write_bytes(train_bpe([], 257))
    (folder / "tokenizer_config.json").write_text(json.dumps({"eos_token": END_OF_TEXT}))

    cells = [name, f"{shape.spec().parameters / 1e9:.2f}B"]
    for lora in ({}, {"rank": 16}, {"rank": 16, "bits": 4}):
        found = fedgpt2.forecast(speeds=["8000", "8000"], tokens=20_000_000, model={"init": str(folder)}, lora=lora)
        for sizes in (found.gpu_bytes,) if lora else (found.gpu_bytes, found.memory_bytes):
            cells.append(f"{sizes['host'] / 1e9:.1f} / {sizes['miner'] / 1e9:.1f}")
    return f"| {' | '.join(cells)} |"


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize("name", MODELS)
def test_the_table_has_the_figures_of_plan(name: str, tmp_path: Path) -> None:
    assert row(name, tmp_path) in (ROOT / "docs" / "gpus.md").read_text(encoding="utf-8").splitlines()


@pytest.mark.parametrize("preset", ["small", 'small+lora{"rank":16}'])
def test_the_host_needs_what_a_friend_does_and_more(preset: str) -> None:
    found = fedgpt2.forecast(speeds=["8000", "8000"], tokens=20_000_000, model={"preset": preset})
    weights = 4 * fedgpt2.config.Model(preset).shape.spec().parameters
    for sizes in (found.gpu_bytes, found.memory_bytes):
        assert sizes["host"] > sizes["miner"] + weights
