"""One machine in a plain loop of transformers, and the losses by which every side of a speed-up is measured.

It uses nothing of this project. Sequences are token ids [n, length + 1], and losses are in nats per token.
"""

import math
from collections.abc import Iterator
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from torch import Tensor
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, GPT2Config, GPT2LMHeadModel, PreTrainedModel

from benchmarks.data import shuffling_loop

RANK = 16
_FASTER = {"use_cache": False, "activation_function": "gelu_pytorch_tanh"}  # the same function, by a faster kernel
_MUON = {"momentum": 0.8, "beta2": 0.99, "weight_decay": 0.1, "clip": 1.0, "warmup_tokens": 80_000}
_LIKENESS = 0.3  # the product of the first query and key matrices is about this multiple of the identity
_AMPLITUDE = 0.2  # of the first position embedding


def load(model: str | Path) -> PreTrainedModel:
    """Open a GPT-2, without dropout."""
    return AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32, **_FASTER).eval()


@torch.no_grad()
def structured_model(like: Path, seed: int) -> PreTrainedModel:
    """Return an untrained GPT-2 of the size of the one in the folder `like`, which reliably learns to copy.

    From the usual weights, a tiny model forms an induction head only by luck, which moves its final loss by 0.1. Here,
    queries and keys begin alike (Trockman and Kolter, 2023, https://arxiv.org/abs/2305.09828), and positions as waves.
    """
    torch.manual_seed(seed)
    config = GPT2Config.from_pretrained(like, **_FASTER)
    model = GPT2LMHeadModel(config).eval()
    width = config.n_embd

    phases = torch.outer(torch.arange(config.n_positions), torch.logspace(0, -1.5, width // 8))
    silent = torch.zeros(config.n_positions, width - 2 * phases.shape[1])
    model.transformer.wpe.weight.copy_(_AMPLITUDE * torch.hstack([phases.sin(), phases.cos(), silent]))
    model.transformer.wte.weight.normal_(std=_AMPLITUDE / 2)
    for block in model.transformer.h:
        keys = torch.nn.init.orthogonal_(torch.empty(width, width), gain=math.sqrt(_LIKENESS))
        values = torch.nn.init.orthogonal_(torch.empty(width, width), gain=math.sqrt(_LIKENESS))
        block.attn.c_attn.weight.add_(torch.hstack([keys, keys, values]))
        block.attn.c_proj.weight.add_(values.T, alpha=0.25)
    return model


@torch.no_grad()
def losses(model: PreTrainedModel, sequences: Tensor) -> dict[str, float]:
    """Return the `loss` on all targets, and the `copy_loss` on those that repeat a pair of tokens of their sequence."""
    parts = []
    for part in sequences.split(8):
        logits = model(part[:, :-1]).logits.flatten(0, 1)
        parts.append(torch.nn.functional.cross_entropy(logits, part[:, 1:].flatten(), reduction="none"))
    each = torch.cat(parts)
    is_same = sequences[:, :, None] == sequences[:, None, :]
    is_repeated = (is_same[:, 1:, 1:] & is_same[:, :-1, :-1]).tril(-1).any(-1).flatten()
    return {"loss": round(each.mean().item(), 4), "copy_loss": round(each[is_repeated].mean().item(), 4)}


def pretrain(model: PreTrainedModel, sequences: Tensor, *, tokens: int, batch: int, lr: float) -> None:
    """Train all weights with Muon on so many `tokens`, of which a step has `batch`."""
    shuffling_loop.train(model, _batches(sequences, batch), _MUON | {"tokens": tokens, "batch": batch, "lr": lr})


def with_adapters(base: PreTrainedModel, sequences: Tensor, *, tokens: int, batch: int, lr: float) -> PreTrainedModel:
    """Train LoRA adapters with AdamW and a linear decay, as transformers' Trainer does; return the merged model."""
    adapters = LoraConfig(r=RANK, lora_alpha=32, target_modules="all-linear", fan_in_fan_out=True)
    model = get_peft_model(base, adapters).eval()
    trained = [each for each in model.parameters() if each.requires_grad]
    optimizer = torch.optim.AdamW(trained, lr=lr, betas=(0.8, 0.99), weight_decay=0.1, fused=True)
    steps = math.ceil(tokens / batch)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min((step + 1) / 3, 1 - step / steps))
    batches = _batches(sequences, batch)
    for _ in range(steps):
        shuffling_loop.mean_loss(model, next(batches)).backward()
        torch.nn.utils.clip_grad_norm_(trained, 1.0)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    return model.merge_and_unload()


def _batches(sequences: Tensor, batch: int) -> Iterator[Tensor]:
    loader = DataLoader(sequences, batch_size=batch // (sequences.shape[1] - 1), shuffle=True, drop_last=True)
    while True:
        yield from loader
