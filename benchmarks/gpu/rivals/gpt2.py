"""GPT-2 as nanoGPT has it: a vocabulary padded to a multiple of 64, no dropout, and the loss inside the model."""

import math
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.gpu.rivals.batches import IGNORED

VOCABULARY = 50_304
_DEVIATION = 0.02


class Output(NamedTuple):
    """What a loop reads of the output of a model of transformers."""

    loss: Tensor


class Block(nn.Module):
    """One of so many `layers`."""

    def __init__(self, layers: int, heads: int, width: int) -> None:
        super().__init__()
        self.heads = heads
        residual_deviation = _DEVIATION / math.sqrt(2 * layers)
        self.attention_norm = nn.LayerNorm(width)
        self.attention_in = _linear(width, 3 * width, _DEVIATION)
        self.attention_out = _linear(width, width, residual_deviation)
        self.mlp_norm = nn.LayerNorm(width)
        self.mlp_in = _linear(width, 4 * width, _DEVIATION)
        self.mlp_out = _linear(4 * width, width, residual_deviation)

    def forward(self, hidden: Tensor) -> Tensor:
        parts = self.attention_in(self.attention_norm(hidden)).chunk(3, dim=2)
        query, key, value = (part.unflatten(2, (self.heads, -1)).transpose(1, 2) for part in parts)
        attended = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        hidden = hidden + self.attention_out(attended.transpose(1, 2).flatten(2))
        return hidden + self.mlp_out(functional.gelu(self.mlp_in(self.mlp_norm(hidden)), approximate="tanh"))


class GPT2(nn.Module):
    """The whole model, whose head is its embedding."""

    def __init__(self, layers: int, heads: int, width: int, context: int) -> None:
        super().__init__()
        self.embedding = nn.Parameter(torch.randn(VOCABULARY, width) * _DEVIATION)
        self.positions = nn.Parameter(torch.randn(context, width) * _DEVIATION)
        self.blocks = nn.Sequential(*(Block(layers, heads, width) for _ in range(layers)))
        self.norm = nn.LayerNorm(width)

    def forward(self, input_ids: Tensor, labels: Tensor) -> Output:
        hidden = self.blocks(functional.embedding(input_ids, self.embedding) + self.positions)
        logits = functional.linear(self.norm(hidden), self.embedding)
        targets = functional.pad(labels[:, 1:], (0, 1), value=IGNORED)
        return Output(functional.cross_entropy(logits.flatten(0, 1).float(), targets.flatten(), ignore_index=IGNORED))


def _linear(inputs: int, outputs: int, deviation: float) -> nn.Linear:
    layer = nn.Linear(inputs, outputs)
    nn.init.normal_(layer.weight, std=deviation)
    nn.init.zeros_(layer.bias)
    return layer
