"""Measure the test loss of saved weights. The models are those of transformers and peft, for every contestant."""

import math
from pathlib import Path

import torch
from peft import PeftModel
from safetensors.torch import load_file
from torch import nn
from transformers.utils.logging import disable_progress_bar

from benchmarks.race import RaceError
from benchmarks.race.heats import Contestant
from benchmarks.race.machines import usable_cores
from benchmarks.race.ours import RUN
from benchmarks.race.rivals.arithmetic import fastest_dtype
from benchmarks.race.rivals.data import load_tokenizer, sequences_of
from benchmarks.race.rivals.models import build_model, load_gpt2, mean_loss, trained_weights
from benchmarks.race.rivals.recipes import BASE, LENGTH
from benchmarks.race.table import weights_file

TEST_TOKENS = 16_000
_DIVERGED = 99.0  # in place of NaN, which JSON lacks


@torch.no_grad()
def score_point(job: str, contestant: Contestant, folder: Path, index: int, test: Path) -> float:
    """Return the loss on the file `test` of a point of the run in `folder`, with all usable cores. Raises RaceError."""
    torch.set_num_threads(len(usable_cores()))
    fastest_dtype()  # for its faster kernels; the losses stay in fp32
    disable_progress_bar()
    sequences = sequences_of(test.read_text(encoding="utf-8"), load_tokenizer())[: TEST_TOKENS // LENGTH]
    if len(sequences) * LENGTH < TEST_TOKENS:
        raise RaceError(f"{test} has fewer than {TEST_TOKENS:,} tokens")
    model = (_exported_model(job, folder) if contestant.is_ours else build_model(job)).eval()
    _load_weights(model, weights_file(folder, index))
    loss = sum(mean_loss(model, sequence[None]).item() for sequence in sequences) / len(sequences)
    return round(loss, 4) if math.isfinite(loss) else _DIVERGED


def _exported_model(job: str, folder: Path) -> nn.Module:
    """Return a model with the configuration of our export."""
    export = str(folder / RUN / "export")
    if job != "lora":
        return load_gpt2(export)
    adapted: nn.Module = PeftModel.from_pretrained(load_gpt2(BASE), export, is_trainable=True)
    return adapted


def _load_weights(model: nn.Module, file: Path) -> None:
    saved = {_short_name(name): tensor for name, tensor in load_file(file).items()}
    weights = {_short_name(name): tensor for name, tensor in trained_weights(model).items()}
    if saved.keys() != weights.keys():
        raise RaceError(f"{file} does not fit the model: only one of them has {min(saved.keys() ^ weights.keys())}")
    for name, tensor in weights.items():
        tensor.copy_(saved[name])


def _short_name(name: str) -> str:
    """Remove the parts of a tensor's name in which modules, exports and checkpoints differ."""
    return name.removeprefix("base_model.model.").removeprefix("transformer.").replace(".default.", ".")
