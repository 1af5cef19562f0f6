"""Small random GPT-2s in folders, and changes to these."""

import json

import torch
from safetensors.torch import load_file, save_file

from fedgpt2.config import Model
from fedgpt2.model.gpt2 import initialise
from fedgpt2.model.pretrained.config import model_config

SIZE = "2x2x4x32"


def bare_model(folder, vocabulary=50257):
    """Write weights and config.json, but no tokeniser; return the tensors."""
    shape = Model(f"{SIZE}x{vocabulary}").shape
    tensors = {name: view.bfloat16().half().float() for name, view in initialise(shape, 0).views.items()}
    folder.mkdir(exist_ok=True)
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})
    (folder / "config.json").write_text(json.dumps(model_config(shape)))
    return tensors


def change_json(file, **changes):
    file.write_text(json.dumps(json.loads(file.read_bytes()) | changes))


def change_tensors(folder, change):
    file = folder / "model.safetensors"
    save_file(change({name: torch.clone(value) for name, value in load_file(file).items()}), file, {"format": "pt"})
