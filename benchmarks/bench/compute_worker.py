"""A process that runs one of the programs that `bench compute` compares (a candidate).

    python -m benchmarks.bench.compute_worker CANDIDATE PRESET [THREADS]

All models have the same weights and windows; a gradient is the mean over all windows.
transformers runs without dropout and key-value cache, with the same number of threads. bf16 is compared only on
CPUs on which it is faster than fp32.
"""

import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.nn.functional import cross_entropy

from benchmarks.bench.worker import serve
from fedgpt2.config import PRESETS, Gradient, Optimizer, ValidatorConfig
from fedgpt2.model.device.memory import keep_freed_memory
from fedgpt2.model.device.selection import prepare, set_threads
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import build_network, random_weights
from fedgpt2.model.tokenizer.interface import Tokens
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.strategy import Result
from fedgpt2.training.optim.server_optimizer import ServerOptimizer
from fedgpt2.types import ModelShape
from fedgpt2.validator.plan.schedule import Position, learning_rate

_SIDE = 2048


class Ours:
    """The candidates `fedgpt2` and `fedgpt2.fp32`: compute gradients as our miners do."""

    def __init__(self, shape: ModelShape, precision: str = "auto", threads: int = 0) -> None:
        device = prepare("cpu", threads)
        self.model = build_network(shape, random_weights(shape, 0))
        self.out = self.model.weights.empty_like()
        self.strategy = Exact.build(Gradient(precision=precision), device)

    def precision(self) -> str:
        """The precision of the gradients, bf16 or fp32."""
        return self.strategy.precision

    def compute(self, windows: Tokens) -> Result:
        """Compute the mean gradient over `windows`, an array with one window of tokens per row."""
        return self.strategy(self.model, windows, out=self.out, stop=threading.Event())

    def load(self, path: str) -> None:
        """Read the weights from a file: fp32 in the order of `FlatState`."""
        self.model.weights.memory()[:] = np.memmap(path, np.uint8, "r").data

    def gradient(self, path: str) -> float:
        """Compute the mean gradient over the windows of an .npy file; return the loss."""
        return self.compute(np.load(path)).loss

    def save(self, path: str) -> None:
        """Write the last gradient, in the format that `load` reads."""
        Path(path).write_bytes(self.out.memory())

    def train(self, path: str, lr: float, to: str) -> list[float]:
        """Train on the batches in file `path`, [steps, windows, tokens]; write the weights to `to`; return losses."""
        config = Optimizer("adamw", lr=lr, warmup=10)
        optimizer = ServerOptimizer(config, self.model.weights, self.model.shape.spec())
        losses = []
        for step, windows in enumerate(np.load(path)):
            losses.append(self.compute(windows).loss)
            optimizer.clip(self.out)
            optimizer.prepare(self.out)
            optimizer.step(learning_rate(ValidatorConfig(optimizer=config), Position(step + 1)))
        Path(to).write_bytes(self.model.weights.memory())
        return losses


class Transformers:
    """GPT2LMHeadModel of transformers in its usual form: autograd, autocast for bf16. Methods: see `Ours`."""

    def __init__(self, shape: ModelShape, attention: str, *, bf16: bool) -> None:
        from transformers import GPT2Config, GPT2LMHeadModel

        set_threads(0)
        config = GPT2Config(
            n_layer=shape.n_layer,
            n_head=shape.n_head,
            n_embd=shape.n_embd,
            n_positions=shape.block_size,
            vocab_size=shape.vocab_size,
            attn_pdrop=0.0,
            embd_pdrop=0.0,
            resid_pdrop=0.0,
            use_cache=False,
        )
        config._attn_implementation = attention
        self.shape = shape
        self.model: Any = GPT2LMHeadModel(config)
        self.bf16 = bf16

    def load(self, path: str) -> None:
        """Read the weights from a file, as `Ours.load` does."""
        views = FlatState(self.shape.schema(), torch.from_numpy(np.fromfile(path, np.float32))).views
        parameters = dict(self.model.transformer.named_parameters())
        with torch.no_grad():
            for name, view in views.items():
                parameters[name].copy_(view)

    def gradient(self, path: str) -> float:
        """Compute the mean gradient over the windows of an .npy file; return the loss."""
        tokens = torch.from_numpy(np.load(path).astype(np.int64))
        self.model.zero_grad(set_to_none=True)
        with torch.autocast("cpu", torch.bfloat16, enabled=self.bf16):
            logits = self.model(tokens[:, :-1]).logits
            loss = cross_entropy(logits.flatten(0, 1).float(), tokens[:, 1:].flatten())
        loss.backward()  # type: ignore[no-untyped-call]
        return loss.item()

    def save(self, path: str) -> None:
        """Write the last gradient to a file, as `Ours.save` does."""
        gradients = {name: p.grad for name, p in self.model.transformer.named_parameters()}
        with open(path, "wb") as file:
            for name in self.shape.schema():
                file.write(gradients[name].contiguous().numpy().data)


class Limit:
    """A candidate that only multiplies matrices, with as many operations as a gradient; shows the hardware's limit."""

    def __init__(self, dtype: torch.dtype) -> None:
        prepare("cpu")
        self.a = torch.ones(_SIDE, _SIDE, dtype=dtype)
        self.out = torch.empty_like(self.a)

    def multiply(self, flops: float) -> None:
        """Multiply 2048 x 2048 matrices until `flops` floating point operations are done."""
        for _ in range(max(1, round(flops / (2 * _SIDE**3)))):
            torch.mm(self.a, self.a, out=self.out)


def main(name: str, preset: str, threads: str = "0") -> None:
    """Run the commands from standard input on the candidate `name`, until the input ends.

    If the name ends in `.malloc`, malloc has the same settings as in our own programs.
    """
    if name.endswith(".malloc"):
        keep_freed_memory()
    shape = PRESETS[preset]
    builders: dict[str, Callable[[], object]] = {
        "fedgpt2": lambda: Ours(shape, threads=int(threads)),
        "fedgpt2.fp32": lambda: Ours(shape, "fp32"),
        "transformers.fp32": lambda: Transformers(shape, "eager", bf16=False),
        "transformers.sdpa.fp32": lambda: Transformers(shape, "sdpa", bf16=False),
        "transformers.sdpa.bf16": lambda: Transformers(shape, "sdpa", bf16=True),
        "limit.fp32": lambda: Limit(torch.float32),
        "limit.bf16": lambda: Limit(torch.bfloat16),
    }
    candidate = builders[name.removesuffix(".malloc")]()
    names = ("precision", "load", "gradient", "save", "train", "multiply")
    serve({command: getattr(candidate, command) for command in names if hasattr(candidate, command)})


if __name__ == "__main__":
    main(*sys.argv[1:])
