"""Compare N miners over real sockets with one big batch: plain torch on the union of their windows.

For N = 1, 2 and 4 a validator and N miners (real processes, fp32 arithmetic, fp32 codec, one gradient a miner and
round, mean by assigned tokens) train from the seed's weights. The reference is one process without any of our round,
gradient, loss, aggregation or optimizer code: torch.optim over autograd of torch's own cross-entropy on all windows of
all miners at once. Both share the model's forward pass, the seed's weights and the assignment of windows; for Muon also
the optimizer, because torch's computes in bf16 (tests/training/optim compares the two).

SGD at lr 0.3 compares every parameter. The others compare the held-out loss, because Adam scales rounding noise to
steps of full size where a gradient is truly zero (the bias of the keys: adding a constant to all scores of a query
changes no softmax).
"""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from fedgpt2.config import Data, Model, Optimizer, Run
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.manifest import read_manifest
from fedgpt2.data.sources import open_corpus
from fedgpt2.errors import FedGPT2Error
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.gpt2 import GPT2, initialise
from fedgpt2.model.loss import mean_loss
from fedgpt2.protocol.deal import Range
from fedgpt2.run.checkpoints import checkpoint_name, load
from fedgpt2.training.optim.server_optimizer import ServerOptimizer

SGD = Optimizer(name="sgd", lr=0.3, min_lr_factor=1.0, warmup=0, momentum=0.0, clip=0.0)
ADAMW = Optimizer(name="adamw", lr=1e-3, min_lr_factor=1.0, warmup=0, clip=0.0)
MUON = Optimizer(name="muon", lr=1e-2, min_lr_factor=1.0, warmup=0, clip=0.0)
LARGEST_DIFFERENCE = 1e-6  # of a parameter, SGD
LEAST_MOVED = 0.05  # largest movement of a parameter, below which the comparison shows nothing
LARGEST_LOSS_DIFFERENCE = {"sgd": 1e-4, "adamw": 1e-4, "muon": 1e-3}  # of the held-out loss


@dataclass(frozen=True)
class Setting:
    """Model, rounds and text of one comparison."""

    preset: str
    rounds: int
    data: Data

    def flags(self, optimizer: Optimizer) -> Iterator[str]:
        """The validator's flags."""
        yield from ("--model.preset", self.preset, "--rounds", str(self.rounds), "--codec.gradient", "fp32")
        yield from ("--aggregation.rule", "mean", "--aggregation.gate", "false", "--ranking.rule", "off")
        yield from ("--run.eval_every", str(self.rounds), "--checkpoint.every", str(self.rounds))
        yield from ("--run.score_windows", "1")  # neither gate nor ranking reads them
        for name in ("source", "seq_len", "windows", "span", "max_slots", "max_pages"):
            yield from (f"--data.{name}", str(getattr(self.data, name)))
        for name, value in asdict(optimizer).items():
            yield from (f"--optimizer.{name}", str(value))


@dataclass(frozen=True)
class Comparison:
    """A federation and one big batch after the last round."""

    optimizer: str
    miners: int
    rounds: int
    inequality: float  # largest order of a round divided by its smallest, at most
    largest_difference: float
    moved: float
    val_loss: float
    val_loss_big_batch: float

    @property
    def holds(self) -> bool:
        """Whether the two agree within the bounds above."""
        if abs(self.val_loss - self.val_loss_big_batch) > LARGEST_LOSS_DIFFERENCE[self.optimizer]:
            return False
        return self.optimizer != "sgd" or (self.largest_difference <= LARGEST_DIFFERENCE and self.moved >= LEAST_MOVED)


def compare(run: Path, setting: Setting, optimizer: Optimizer, miners: int) -> Comparison:
    """Compare a finished run with the same training in this process. Raises FedGPT2Error if a gradient is missing."""
    rounds = [json.loads(line) for line in (run / "rounds.jsonl").read_text().splitlines()]
    check_complete(rounds, setting, miners)
    facts = json.loads((run / "config.json").read_text())
    shape, seed = Model(setting.preset).shape, Run().seed
    corpus = open_corpus(setting.data, shape.block_size, seed, begun=read_manifest(run))
    if corpus.manifest.digest() != facts["manifest_digest"]:
        raise FedGPT2Error("the run assigned other text than this setting")
    start = initialise(shape, seed)
    ours = big_batch(start.clone(), GPT2(shape), corpus, rounds, optimizer)
    theirs = load(run / "checkpoints", checkpoint_name(setting.rounds), start.schema, None).model
    report = corpus.validation(facts["settings"]["run"]["eval_windows"])
    orders = [[miner["tokens"] for miner in row["miners"]] for row in rounds]
    return Comparison(
        optimizer=optimizer.name,
        miners=miners,
        rounds=setting.rounds,
        inequality=max(max(tokens) / min(tokens) for tokens in orders),
        largest_difference=max(largest(tensor - ours.views[name]) for name, tensor in theirs.items()),
        moved=largest(ours.flat - start.flat),
        val_loss=rounds[-1]["val_loss"],
        val_loss_big_batch=mean_loss(GPT2(shape, ours), report, micro_batch=8, precision="fp32"),
    )


def big_batch(
    weights: FlatState, model: GPT2, corpus: Corpus, rounds: Sequence[Mapping[str, Any]], optimizer: Optimizer
) -> FlatState:
    """Train `weights` for as many steps, each on all windows of all miners at once, in plain torch."""
    gradient = weights.empty_like()
    model.bind(weights, gradient)
    step = muon(model, gradient, optimizer) if optimizer.name == "muon" else torch_optimizer(model, optimizer).step
    for row in rounds:
        ranges = [Range(*each) for order in row["deal"]["orders"].values() for each in order]
        tokens = torch.from_numpy(corpus.sequences(ranges).tokens.astype(np.int64))
        gradient.flat.zero_()
        logits = model.logits(model(tokens[:, :-1]))
        F.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten()).backward()  # type: ignore[no-untyped-call]
        step()
    return weights


def muon(model: GPT2, gradient: FlatState, settings: Optimizer) -> Callable[[], None]:
    """A function that takes a step of our Muon."""
    optimizer = ServerOptimizer(settings, model.weights, model.shape.spec())

    def step() -> None:
        optimizer.prepare(gradient)
        optimizer.step(settings.lr)

    return step


def torch_optimizer(model: GPT2, optimizer: Optimizer) -> torch.optim.Optimizer:
    """torch's optimizer with the same settings; matrices decay, vectors do not."""
    if optimizer.name == "sgd":
        return torch.optim.SGD(model.parameters(), lr=optimizer.lr)
    matrices = [parameter for parameter in model.parameters() if parameter.ndim >= 2]
    vectors = [parameter for parameter in model.parameters() if parameter.ndim < 2]
    return torch.optim.AdamW(
        [{"params": matrices, "weight_decay": optimizer.weight_decay}, {"params": vectors, "weight_decay": 0.0}],
        lr=optimizer.lr,
        betas=(optimizer.momentum, optimizer.beta2),
        eps=optimizer.eps,
    )


def check_complete(rounds: Sequence[Mapping[str, Any]], setting: Setting, miners: int) -> None:
    """Raise FedGPT2Error unless every round admitted every miner's gradient and took its step."""
    if len(rounds) != setting.rounds:
        raise FedGPT2Error(f"{len(rounds)} rounds, not {setting.rounds}")
    for row in rounds:
        admitted = sum(miner["status"] == "admitted" for miner in row["miners"])
        if admitted != miners or not row["applied"]:
            raise FedGPT2Error(f"round {row['round']}: {admitted} of {miners} admitted, {row['reason']}")


def largest(values: Tensor) -> float:
    """Largest magnitude."""
    return float(values.abs().max())
