"""Tiny bases, saved in bf16, so that every CPU holds the same values."""

import threading

import numpy as np
import torch
from msgspec import structs
from safetensors.torch import load_file, save_file
from transformers import GPT2Config, GPT2LMHeadModel

from fedgpt2.config import Lora, Model
from fedgpt2.model.network import random_weights
from fedgpt2.model.pretrained.initial_model import sized, with_base
from fedgpt2.training.gradient.exact import Exact
from tests.model.families.models import save_model, save_tokenizer

WINDOWS = np.random.default_rng(0).integers(12, size=(2, 17))


def save_base(folder, name="llama", **changes):
    if name == "gpt2":
        sizes = {"n_layer": 2, "n_head": 2, "n_embd": 32, "n_positions": 32, "vocab_size": 272}
        with torch.random.fork_rng():
            torch.manual_seed(0)
            model = GPT2LMHeadModel(GPT2Config(**sizes, initializer_range=0.1, bos_token_id=0, eos_token_id=0))
        model.save_pretrained(folder)
        save_tokenizer(folder)
    else:
        save_model(folder, name, **changes)
    file = folder / "model.safetensors"
    save_file({key: values.bfloat16() for key, values in load_file(file).items()}, file, {"format": "pt"})
    return folder


def adapted(folder, **changes):
    """Return the shape of adapters of rank 4 on a saved model, with `changes` of its `Adapters`."""
    shape = with_base(sized(Model(init=str(folder)), Lora(rank=4))).shape
    return structs.replace(shape, lora=structs.replace(shape.lora, **changes))


def trained_weights(shape):
    """Return adapters that have an effect."""
    weights = random_weights(shape, 0)
    weights.flat.add_(torch.randn(weights.flat.shape, generator=torch.Generator().manual_seed(1)), alpha=0.02)
    return weights


def gradient_of(network, strategy=None, windows=WINDOWS):
    gradient = network.weights.empty_like()
    (strategy or Exact(2, "fp32"))(network, windows, out=gradient, stop=threading.Event())
    return gradient
