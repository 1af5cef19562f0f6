"""An honest gradient of the first two windows: for tests about the text, whose arithmetic would take minutes."""

import threading

import torch

from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.gpt2 import GPT2
from fedgpt2.training.gradient.exact import Exact


def gradient(weights, tokens, shape):
    state = FlatState(shape.schema())
    for name, view in state.views.items():
        view.copy_(torch.tensor(weights[name]))
    out = FlatState(shape.schema())
    loss = Exact(2, "fp32")(GPT2(shape, state), tokens[:2], out=out, stop=threading.Event()).loss
    return {name: view.numpy() for name, view in out.views.items()}, loss
