"""A gradient strategy of your own: the mean gradient, computed with plain PyTorch functions.

    fedgpt2 miner --gradient.strategy plugin --gradient.plugin examples.plugin_gradient:gradient

Use any framework: weights come in and gradients go out as NumPy arrays, with the parameter names of published GPT-2.
Without `@takes_batch`, the function gets only the token ids, and cannot train on conversations with a loss mask.
"""

import numpy as np
import torch
from torch.nn.functional import cross_entropy, gelu, layer_norm
from torch.nn.functional import scaled_dot_product_attention as attend

from fedgpt2.batch import Batch, takes_batch
from fedgpt2.types import ModelShape


@takes_batch
def gradient(weights: dict[str, np.ndarray], batch: Batch, shape: ModelShape) -> tuple[dict[str, np.ndarray], float]:
    """Mean gradient over the targets of `batch`, and the mean loss."""
    w = {name: torch.tensor(array, requires_grad=True) for name, array in weights.items()}
    batch = Batch.of(batch)  # other code may call this with an array of token ids
    c = shape.n_embd
    tokens = torch.from_numpy(batch.tokens)  # [n, t + 1]
    positions = torch.from_numpy(batch.positions)  # [n, t]; they restart at each document
    documents = (positions == 0).cumsum(1)
    visible = (documents[:, None, :, None] == documents[:, None, None, :]).tril()
    x = w["wte.weight"][tokens[:, :-1]] + w["wpe.weight"][positions]

    def norm(x: torch.Tensor, name: str) -> torch.Tensor:
        return layer_norm(x, (c,), w[f"{name}.weight"], w[f"{name}.bias"])

    def affine(x: torch.Tensor, name: str) -> torch.Tensor:
        return x @ w[f"{name}.weight"] + w[f"{name}.bias"]

    for h in (f"h.{layer}" for layer in range(shape.n_layer)):
        qkv = affine(norm(x, f"{h}.ln_1"), f"{h}.attn.c_attn").split(c, -1)
        q, k, v = (part.unflatten(-1, (shape.n_head, -1)).transpose(1, 2) for part in qkv)
        x = x + affine(attend(q, k, v, visible).transpose(1, 2).flatten(2), f"{h}.attn.c_proj")
        hidden = gelu(affine(norm(x, f"{h}.ln_2"), f"{h}.mlp.c_fc"), approximate="tanh")
        x = x + affine(hidden, f"{h}.mlp.c_proj")
    logits = norm(x[torch.from_numpy(batch.loss_mask)], "ln_f") @ w["wte.weight"].T
    loss = cross_entropy(logits, torch.from_numpy(batch.targets))
    loss.backward()
    return {name: p.grad.numpy() for name, p in w.items()}, loss.item()
