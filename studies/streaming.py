"""Sort ideas for streaming local steps in a plain loop, without gate, rule or audits. studies/streaming.md has results.

    .venv/bin/python -m studies.streaming 'short miners=1' 'short miners=2 mu=0.3' ...

Each argument is a trial: the name of one of the `RUNS`, and the keys of `Trial` that differ from it. The script prints
a line of JSON for each. It needs the dictionary in runs/gcide.txt (`benchmarks.data.dictionary`). Model, first weights
and update rules are those of the package; the miners' passes are batched.

Letters in shapes: m miners, b sequences of t tokens, d parameters.
"""

import json
import math
import sys
import time
from dataclasses import dataclass, replace

import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import Tensor

from benchmarks.home_links.yardstick import open_task, small_base
from fedgpt2.config import Model, Optimizer
from fedgpt2.model.lora.adapters import factor_names
from fedgpt2.model.network import random_weights
from fedgpt2.training.optim.optimizers import AdamW, InPlaceRule, Muon, Part, Role, State, Step
from fedgpt2.types import ModelShape

BLOCK = 64  # values that share a scale
LEVEL = {1: 1.596, 2: 0.996, 4: 0.335}  # of the best uniform quantiser for a unit Gaussian (Max, 1960)
GAIN = {1: 1.4, 2: 1.13, 4: 1.0}  # see `optim.own_weights`


@dataclass
class Trial:
    """The settings of a trial. One miner trains alone, without an outer step."""

    text: str = "runs/gcide.txt"
    model: str = "2x2x48x32x320"  # `lora`: adapters on the small base
    rank: int = 16  # of the adapters
    optimizer: str = "muon"
    tokens: float = 1.44e6
    batch: int = 1536  # tokens of a step, of all miners together
    ramp: float = 0.0  # the batch grows by this share of the tokens trained, up to eight times its first size
    scale: float = 1.0  # factor on the first weights
    average: int = 0  # 1: the running average of the weights is measured, as in a run without a length
    lr: float = 0.03
    warmup: int = 20  # steps
    floor: float = 0.0  # share of the rate at which it ends
    beta: float = 0.8  # the miners' momentum
    beta2: float = 0.99
    decay: float = 0.1  # weight decay
    miners: int = 1
    fragments: int = 6
    steps: int = 1  # of a round; its update arrives a round later
    late: int = 0  # further steps until it arrives, if answers do not wait for it
    inner: float = 1.0  # the miners' rate, as a multiple of `lr`
    mu: float = 0.0  # Nesterov's momentum outside
    outer: float = 0.0  # the outer rate; 0: 1 - mu / 4
    taper: float = 0.0  # the outer momentum is at most left / (left + taper), with so many exchanges left
    rise: float = 0.0  # the outer momentum grows from 0 during so many exchanges
    linear: int = 0  # 1: the rate falls along a line; 0: along a cosine
    cooldown: float = 1.0  # with `linear`, the last share of the run in which it falls
    close: int = 1  # 1: the last round exchanges all fragments
    up: int = 2  # bits of a value
    down: int = 4
    seed: int = 1


RUNS = {
    "long": Trial(),
    "short": Trial("sample", "scale", tokens=9e5, batch=4096, lr=0.04),
    "adamw": Trial("sample", "1x2x96x16x512", "adamw", tokens=307_200, batch=128, lr=1e-3, warmup=5, floor=0.1),
    "lora": Trial(model="lora", optimizer="adamw", tokens=307_200, batch=256, lr=1.2e-3, warmup=3, floor=0.1),
    "lora-open": Trial(model="lora", tokens=2e5, batch=1024, ramp=0.01, lr=2e-2, warmup=3, floor=1.0, average=1),
}


class Network:
    """A GPT-2 whose weights, or adapters, are vectors [m, d]."""

    def __init__(self, model: str, rank: int = 16) -> None:
        self.frozen: dict[str, Tensor] = {}
        self.shape = Model(f'3x2x64x64x512+lora{{"rank":{rank}}}' if model == "lora" else model).shape
        self._gain = 32 / rank
        if model == "lora":
            stored = load_file(small_base() / "model.safetensors")
            self.frozen = {name.removeprefix("transformer."): each for name, each in stored.items()}

    def views(self, flat: Tensor) -> dict[str, Tensor]:
        """Return each trained tensor, [m, ...]."""
        schema = self.shape.schema()
        sizes = [math.prod(each) for each in schema.values()]
        parts = flat[:, : sum(sizes)].split(sizes, 1)
        return {name: part.view(len(flat), *schema[name]) for name, part in zip(schema, parts, strict=True)}

    def loss(self, flat: Tensor, tokens: Tensor) -> Tensor:
        """Return the sum of the miners' mean losses; `tokens`: [m, b, t + 1]."""
        weights = self.views(flat)
        for name, frozen in self.frozen.items():
            a, b = factor_names(name)
            weights[name] = frozen.expand(len(flat), *frozen.shape)
            if a in weights:
                weights[name] = torch.baddbmm(weights[name], weights[a].mT, weights[b].mT, alpha=self._gain)
        return losses(weights, tokens, self.shape)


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

    def __init__(self, trial: Trial, network: Network, start: Tensor) -> None:
        self.own = start.repeat(trial.miners, 1)
        self._network = network
        settings = Optimizer(momentum=trial.beta, beta2=trial.beta2, weight_decay=0.0)
        self._adam = AdamW(settings)
        self._muon = Muon(settings)
        self._states: dict[str, State] = {}
        spec = network.shape.spec()
        self._matrices = {name: spec.tensors[name] for name in spec.names("matrix") if trial.optimizer == "muon"}
        self._decay = torch.zeros_like(start)
        for values in network.views(self._decay).values():
            values.fill_(trial.decay * (values.ndim == 3))

    def step(self, tokens: Tensor, lr: float, number: int) -> None:
        """Take a step on `tokens` [m, b, t + 1]."""
        leaf = self.own.detach().requires_grad_()
        (gradient,) = torch.autograd.grad(self._network.loss(leaf, tokens), leaf)
        gradient /= gradient.norm(dim=1, keepdim=True).clamp(min=1.0)
        direction = self._direction(self._adam, "", gradient, "vector", number)
        gradients = self._network.views(gradient)
        directions = self._network.views(direction)
        for name, matrix in self._matrices.items():
            outputs = 1 + matrix.output_axis
            stacked = torch.cat(gradients[name].chunk(matrix.parts, outputs))
            orthogonal = self._direction(self._muon, name, stacked, "matrix", number)
            directions[name].copy_(torch.cat(orthogonal.chunk(matrix.parts), outputs))
        self.own.sub_(direction.addcmul_(self._decay, self.own), alpha=lr)

    def _direction(self, rule: InPlaceRule, name: str, gradient: Tensor, role: Role, number: int) -> Tensor:
        """Advance the state of this name, and return the direction without weight decay."""
        self._states[name] = self._states.get(name) or rule.init(gradient, role)
        direction = torch.empty_like(gradient)
        rule.apply([Part(gradient, self._states[name], torch.zeros_like(gradient), direction)], role, Step(number))
        return direction


def quantised(blocks: Tensor, bits: int) -> Tensor:
    """Round blocks [..., 64] to evenly spaced levels that follow each block's root mean square."""
    step = blocks.square().mean(-1, keepdim=True).sqrt().clamp(min=1e-20) * LEVEL[bits]
    return ((blocks / step).floor().clamp(-(2 ** (bits - 1)), 2 ** (bits - 1) - 1) + 0.5) * step


def learning_rate(trial: Trial, step: int, steps: int) -> float:
    """Return the miners' rate in this one of all `steps`."""
    done = max(0, step - trial.warmup) / (steps - trial.warmup)
    left = min(1.0, (1 - done) / trial.cooldown) if trial.linear else (1 + math.cos(math.pi * done)) / 2
    return trial.inner * trial.lr * min(1.0, (step + 1) / trial.warmup) * (trial.floor + (1 - trial.floor) * left)


def batch_sizes(trial: Trial, length: int) -> list[int]:
    """Return the number of sequences in each step; they have `length` tokens, and the miners share them equally."""
    sizes: list[int] = []
    trained = 0
    while trained + (batch := min(trial.batch + trial.ramp * trained, 8 * trial.batch)) / 2 <= trial.tokens:
        sizes.append(trial.miners * round(batch / length / trial.miners))
        trained += sizes[-1] * length
    return sizes


def train(trial: Trial, network: Network, sequences: Tensor) -> Tensor:
    """Return the validator's weights [1, d] after the trial."""
    start = trial.scale * random_weights(network.shape, trial.seed).flat
    exact = F.pad(start, (0, -len(start) % (BLOCK * trial.fragments)))[None]
    miners = Miners(trial, network, exact)
    shared = exact.clone()
    velocity = torch.zeros_like(exact)
    base = miners.own.clone()
    lost = torch.zeros_like(base)
    handed_in = torch.zeros_like(base)
    travelling: dict[int, tuple[Tensor, Tensor]] = {}  # the updates, by the step after which they arrive
    sizes = batch_sizes(trial, network.shape.block_size)
    steps = len(sizes)
    latest = shared if trial.miners > 1 else miners.own
    average = latest.clone()

    def fragment(values: Tensor, index: int | slice) -> Tensor:
        return values.view(len(values), -1, trial.fragments, BLOCK)[:, :, index]

    for step, batch in enumerate(sequences[: sum(sizes)].split(sizes)):
        average.lerp_(latest, 1 - (1 - 1 / max(1, step)) ** 8)
        miners.step(batch.unflatten(0, (trial.miners, -1)), learning_rate(trial, step, steps), step)
        if step in travelling:
            target, sent_by_then = travelling.pop(step)
            target = target - (handed_in - sent_by_then)
            miners.own += target - base
            base.copy_(target)
        closes = trial.close and step == steps - 1
        if trial.miners == 1 or ((step + 1) % trial.steps and not closes):
            continue
        left = (steps - step) / (trial.steps * trial.fragments)
        mu = min(trial.mu, left / (left + trial.taper))
        mu *= min(1.0, step / (trial.rise * trial.steps * trial.fragments)) if trial.rise else 1.0
        index = slice(None) if closes else step // trial.steps % trial.fragments
        change = fragment(base, index) - fragment(miners.own, index)
        sent = GAIN[trial.up] * quantised(change + fragment(lost, index), trial.up)
        fragment(lost, index).add_(change - sent)
        fragment(base, index).sub_(change)
        fragment(handed_in, index).add_(change)
        mean = sent.mean(0, keepdim=True)
        moving = fragment(velocity, index).mul_(mu).add_(mean)
        fragment(exact, index).sub_(mean + mu * moving, alpha=trial.outer or 1 - mu / 4)
        fragment(shared, index).add_(quantised(fragment(exact - shared, index), 4 if closes else trial.down))
        travelling[step + trial.steps + trial.late] = (shared.clone(), handed_in.clone())
    return average.lerp_(latest, 1 - (1 - 1 / steps) ** 8) if trial.average else latest


def run(trial: Trial) -> float:
    """Return the validation loss after the trial, in nats per token."""
    model = {"init": str(small_base())} if trial.model == "lora" else {"preset": trial.model}
    task = open_task(trial.text, model)
    network = Network(trial.model, trial.rank)
    order = torch.randperm(len(task.training), generator=torch.Generator().manual_seed(trial.seed))
    weights = train(trial, network, task.training[order])
    with torch.no_grad():
        total = sum(len(part) * float(network.loss(weights, part[None])) for part in task.validation.split(64))
    return total / len(task.validation)


def main(*trials: str) -> None:
    """Run and print."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    for words in trials:
        name, *changes = words.split()
        given = dict(word.split("=") for word in changes)
        trial = replace(RUNS[name], **{key: type(getattr(Trial, key))(value) for key, value in given.items()})
        began = time.process_time()
        loss = round(run(trial), 4)
        print(json.dumps({"trial": words, "loss": loss, "cpu_seconds": round(time.process_time() - began)}), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
