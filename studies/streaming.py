"""Sort ideas for streaming local steps in a plain loop, without gate, rule or audits. studies/streaming.md has results.

    .venv/bin/python studies/streaming.py runs/gcide.txt 'miners=8 fragments=6 outer=0.9' 'miners=1 fragments=0' ...

Each argument after the text, or else each line of the standard input, is a trial; its keys are those of `Trial`. The
script prints a line of JSON for each. Model, initial weights, update rule and schedule are those of the package; the
miners' passes are batched. The default model has 72,000 parameters and is trained on 20 tokens for each.

Letters in shapes: m miners, b windows of t tokens, d parameters.
"""

import json
import math
import sys
import time
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from tokenizers import ByteLevelBPETokenizer
from torch import Tensor

from fedgpt2.config import Model, Optimizer
from fedgpt2.model.network import random_weights
from fedgpt2.optim.optimizers import Muon
from fedgpt2.types import ModelShape

BLOCK = 64  # values that share a scale
LEVEL = {1: 1.596, 2: 0.996, 3: 0.586, 4: 0.335}  # of the best uniform quantiser for a unit Gaussian (Max, 1960)
HELD_OUT = 65_536  # tokens
WARMUP = 20  # steps


@dataclass
class Trial:
    """The settings of a trial. With no fragments, the one miner trains alone."""

    model: str = "2x2x48x32x320"
    tokens: float = 1.44e6
    batch: int = 1536  # tokens of a step, of all miners together
    lr: float = 0.03
    floor: float = 0.0  # share of the rate at which it ends
    linear: int = 0  # 1: the rate falls along a line; 0: along a cosine
    beta: float = 0.7  # the miners' momentum
    beta2: float = 0.99
    decay: float = 0.1  # weight decay
    adam: float = 1.0  # rate of the tensors that are no matrices, as a multiple of `lr`
    miners: int = 8
    fragments: int = 6
    steps: int = 1  # of a round; its update arrives a round later
    strided: int = 1  # 1: a fragment is every sixth block of the weights; 0: a sixth of them in one piece
    outer: float = 0.9
    mu: float = 0.6  # Nesterov's momentum outside
    up: int = 2  # bits of a value; 32: exact
    down: int = 4
    residual: int = 1  # 1: what encoding loses waits in a buffer; 0: it stays in the miner's weights
    ahead: float = 0.0  # share of the next outer momentum step that miners add to their weights in advance
    late: int = 0  # steps of the next round after which the update arrives, if answers do not wait for it
    ramp: float = 0.0  # the outer momentum rises from `mu - ramp` to `mu + ramp` during the run
    power: float = 1.0  # of the factor by which the rate falls
    up_gain: float = 1.0  # factor of the decoded values; the best quantiser shortens them
    down_gain: float = 1.0
    seed: int = 1


@cache
def tokens_of(file: Path, vocabulary: int) -> Tensor:
    """Return the tokens of the file under a byte-level BPE of this size; they are cached beside it."""
    cached = file.with_suffix(f".{vocabulary}.npy")
    if not cached.exists():
        paragraphs = file.read_text(encoding="utf-8").split("\n\n")
        tokenizer = ByteLevelBPETokenizer()
        tokenizer.train_from_iterator(paragraphs[::20], vocabulary, show_progress=False)
        encoded = tokenizer.encode_batch(paragraphs[::2])
        np.save(cached, np.concatenate([np.array(each.ids, np.int16) for each in encoded]))
    return torch.from_numpy(np.load(cached).astype(np.int64))


def views(flat: Tensor, shape: ModelShape) -> dict[str, Tensor]:
    """Return each tensor [m, ...] of the weights [m, d]."""
    schema = shape.schema()
    parts = flat[:, : shape.spec().parameters].split([math.prod(each) for each in schema.values()], 1)
    return {name: part.view(len(flat), *schema[name]) for name, part in zip(schema, parts, strict=True)}


def losses(weights: dict[str, Tensor], tokens: Tensor, shape: ModelShape) -> Tensor:
    """Return the sum of the miners' mean losses; `tokens`: [m, b, t + 1]."""
    m, b, t, width = *tokens[..., 1:].shape, shape.n_embd

    def norm(x: Tensor, name: str) -> Tensor:
        gain, bias = weights[f"{name}.weight"][:, None], weights[f"{name}.bias"][:, None]
        return torch.addcmul(bias, F.layer_norm(x, (width,)), gain)

    def linear(x: Tensor, name: str) -> Tensor:
        return torch.baddbmm(weights[f"{name}.bias"][:, None], x, weights[f"{name}.weight"])

    rows = tokens[..., :-1] + shape.vocab_size * torch.arange(m)[:, None, None]
    x = (F.embedding(rows, weights["wte.weight"].flatten(0, 1)) + weights["wpe.weight"][:, None]).flatten(1, 2)
    for block in (f"h.{layer}" for layer in range(shape.n_layer)):
        qkv = linear(norm(x, f"{block}.ln_1"), f"{block}.attn.c_attn").view(m * b, t, 3, shape.n_head, -1)
        attended = F.scaled_dot_product_attention(*qkv.permute(2, 0, 3, 1, 4), is_causal=True)
        x = x + linear(attended.transpose(1, 2).reshape(m, b * t, width), f"{block}.attn.c_proj")
        hidden = F.gelu(linear(norm(x, f"{block}.ln_2"), f"{block}.mlp.c_fc"))
        x = x + linear(hidden, f"{block}.mlp.c_proj")
    logits = norm(x, "ln_f") @ weights["wte.weight"].mT
    return m * F.cross_entropy(logits.flatten(0, 1), tokens[..., 1:].flatten())


class Miners:
    """The weights [m, d] of all miners, and their optimizers."""

    def __init__(self, trial: Trial, shape: ModelShape, start: Tensor) -> None:
        self.own = start.repeat(trial.miners, 1)
        self._trial = trial
        self._shape = shape
        self._rule = Muon(Optimizer(momentum=trial.beta, beta2=trial.beta2, weight_decay=trial.decay))
        self._states: dict[str, dict[str, Tensor]] = {}

    def step(self, tokens: Tensor, lr: float, number: int) -> None:
        """Take a step on `tokens` [m, b, t + 1]."""
        weights = views(self.own, self._shape)
        leaves = {name: each.detach().requires_grad_() for name, each in weights.items()}
        gradients = torch.autograd.grad(losses(leaves, tokens, self._shape), [*leaves.values()])
        clipping = 1 / torch.cat([each.flatten(1) for each in gradients], 1).norm(dim=1).clamp(min=1.0)
        for (name, values), gradient in zip(weights.items(), gradients, strict=True):
            spec = self._shape.spec().tensors[name]
            role = "embedding" if spec.role == "positions" else spec.role
            clipped = gradient * clipping.view(-1, *[1] * len(spec.shape))
            stacked, stacked_gradient = (torch.cat(each.chunk(spec.parts, -1)) for each in (values, clipped))
            state = self._states.get(name) or self._rule.init(stacked, role)
            direction, self._states[name] = self._rule.update(stacked_gradient, state, stacked, role, number)
            rate = lr if role == "matrix" else lr * self._trial.adam
            values.sub_(torch.cat(direction.chunk(spec.parts), -1), alpha=rate)


def quantised(blocks: Tensor, bits: int) -> Tensor:
    """Round blocks [..., 64] to evenly spaced levels that follow each block's root mean square."""
    if bits == 32:
        return blocks
    step = blocks.square().mean(-1, keepdim=True).sqrt().clamp(min=1e-20) * LEVEL[bits]
    return ((blocks / step).floor().clamp(-(2 ** (bits - 1)), 2 ** (bits - 1) - 1) + 0.5) * step


def learning_rate(trial: Trial, step: int, steps: int) -> float:
    """Return the miners' rate in this one of all `steps`."""
    done = max(0, step - WARMUP) / (steps - WARMUP)
    left = 1 - done if trial.linear else (1 + math.cos(math.pi * done)) / 2
    return trial.lr * min(1.0, (step + 1) / WARMUP) * (trial.floor + (1 - trial.floor) * left**trial.power)


def train(trial: Trial, shape: ModelShape, windows: Tensor) -> Tensor:
    """Return the validator's weights [1, d] after the trial."""
    start = random_weights(shape, trial.seed).flat
    exact = F.pad(start, (0, -len(start) % (BLOCK * max(1, trial.fragments))))[None]
    miners = Miners(trial, shape, exact)
    shared, velocity, base, lost = exact.clone(), torch.zeros_like(exact), miners.own.clone(), 0 * miners.own
    steps, each = round(trial.tokens / trial.batch), trial.batch // shape.block_size
    handed_in = torch.zeros_like(base)
    travelling: dict[int, tuple[Tensor, Tensor]] = {}  # the updates, by the step after which they arrive

    def fragment(values: Tensor, index: int) -> Tensor:
        if trial.strided:
            return values.view(len(values), -1, trial.fragments, BLOCK)[:, :, index]
        return values.view(len(values), trial.fragments, -1, BLOCK)[:, index]

    for step in range(steps):
        rate = learning_rate(trial, step, steps)
        miners.step(windows[step * each : (step + 1) * each].view(trial.miners, -1, shape.block_size + 1), rate, step)
        if step in travelling:
            target, sent_by_then = travelling.pop(step)
            target = target - (handed_in - sent_by_then)
            miners.own += target - base
            base.copy_(target)
        if not trial.fragments or (step + 1) % trial.steps:
            continue
        mu = trial.mu + trial.ramp * (2 * step / steps - 1)
        index = step // trial.steps % trial.fragments
        change = fragment(base - miners.own, index)
        sent = trial.up_gain * quantised(change + fragment(lost, index), trial.up)
        fragment(lost, index).add_(change - sent, alpha=trial.residual)
        fragment(base, index).sub_(change if trial.residual else sent)
        fragment(handed_in, index).add_(change if trial.residual else sent)
        mean = sent.mean(0, keepdim=True)
        moving = fragment(velocity, index).mul_(mu).add_(mean)
        fragment(exact, index).sub_(mean + mu * moving, alpha=trial.outer)
        fragment(shared, index).add_(quantised(fragment(exact - shared, index), trial.down), alpha=trial.down_gain)
        target = shared - trial.ahead * trial.outer * mu**2 * velocity
        travelling[step + trial.steps + trial.late] = (target, handed_in.clone())
    return shared if trial.fragments else miners.own


def run(file: Path, trial: Trial) -> float:
    """Return the held-out loss after the trial, in nats per token."""
    shape = Model(trial.model).shape
    windows = tokens_of(file, shape.vocab_size).unfold(0, shape.block_size + 1, shape.block_size)
    windows = windows[torch.randperm(len(windows), generator=torch.Generator().manual_seed(0))]
    held_out, text = windows.tensor_split([HELD_OUT // shape.block_size])
    text = text[torch.randperm(len(text), generator=torch.Generator().manual_seed(trial.seed))]
    weights = views(train(trial, shape, text), shape)
    with torch.no_grad():
        return float(np.mean([float(losses(weights, part[None], shape)) for part in held_out.split(64)]))


def main(file: str, *trials: str) -> None:
    """Run and print."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    for words in trials or map(str.strip, sys.stdin):
        given = dict(word.split("=") for word in words.split())
        trial = Trial(**{key: type(getattr(Trial, key))(value) for key, value in given.items()})
        began = time.process_time()
        loss = round(run(Path(file), trial), 4)
        print(json.dumps({"trial": words, "loss": loss, "cpu_seconds": round(time.process_time() - began)}), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
