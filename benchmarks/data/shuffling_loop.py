"""The plain loop with which `shuffling.py` compares `fedgpt2 train`. It uses nothing of this project.

    python -m benchmarks.data.shuffling_loop FOLDER

The folder has job.json, training.txt, validation.txt, initial.safetensors and the product's export, from which the loop
takes architecture and tokeniser. It prints, as JSON, the validation loss of the export and that of its own model.
"""

import json
import math
import sys
from collections.abc import Callable, Iterator
from itertools import chain, repeat
from pathlib import Path

import torch
from safetensors.torch import load_file
from tokenizers import Tokenizer
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, PreTrainedModel

_PIECE = 1 << 20  # characters that are tokenised at a time


def sequences(file: Path, tokenizer: Tokenizer, length: int) -> torch.Tensor:
    """Tokenise a file and cut it into sequences, [n, length + 1]."""
    text = file.read_text(encoding="utf-8")
    pieces = (text[start : start + _PIECE] for start in range(0, len(text), _PIECE))
    tokens = torch.cat([torch.tensor(tokenizer.encode_batch_fast([piece])[0].ids) for piece in pieces])
    return tokens.unfold(0, length + 1, length)


def orthogonalised(matrix: torch.Tensor) -> torch.Tensor:
    """Return Muon's direction, with entries of the size of AdamW's (Liu et al., https://arxiv.org/abs/2502.16982)."""
    if matrix.shape[0] > matrix.shape[1]:
        return orthogonalised(matrix.T).T
    x = matrix / (matrix.norm() + 1e-7)
    for _ in range(5):
        gram = x @ x.T
        x = 3.4445 * x + (-4.7750 * gram + 2.0315 * gram @ gram) @ x
    return 0.2 * math.sqrt(matrix.shape[1]) * x


def train(model: PreTrainedModel, batches: Iterator[torch.Tensor], job: dict) -> None:
    """Train with Muon on the blocks' matrices and AdamW on the rest, with a warm-up and a cosine to 0."""
    named = dict(model.named_parameters())
    momenta = {name: torch.zeros_like(each) for name, each in named.items() if ".h." in name and each.ndim == 2}
    embeddings = [each for name, each in named.items() if each.ndim == 2 and name not in momenta]
    vectors = [each for each in named.values() if each.ndim == 1]
    groups = [{"params": embeddings}, {"params": vectors, "weight_decay": 0.0}]
    adamw = torch.optim.AdamW(groups, betas=(job["momentum"], job["beta2"]), weight_decay=job["weight_decay"])

    steps = math.ceil(job["tokens"] / job["batch"])
    warmup = job["warmup_tokens"] / job["batch"]
    for step in range(steps):
        decayed = max(0.0, step - warmup) / (steps - warmup)
        lr = job["lr"] * min(1.0, (step + 1) / warmup) * (1 + math.cos(math.pi * decayed)) / 2
        mean_loss(model, next(batches)).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), job["clip"])
        for group in adamw.param_groups:
            group["lr"] = lr
        adamw.step()
        with torch.no_grad():
            for name, momentum in momenta.items():
                weight = named[name]
                momentum.lerp_(weight.grad, 1 - job["momentum"])
                parts = weight.grad.lerp(momentum, job["momentum"]).chunk(3 if "c_attn" in name else 1, dim=1)
                weight.mul_(1 - lr * job["weight_decay"])
                weight.sub_(torch.cat([orthogonalised(part) for part in parts], dim=1), alpha=lr)
        model.zero_grad()


def main(folder: Path) -> None:
    """Measure the export, train from the same initial weights, and measure again."""
    job = json.loads((folder / "job.json").read_text())
    torch.manual_seed(job["seed"])
    torch.set_flush_denormal(True)
    export = folder / "run" / "export"
    model = AutoModelForCausalLM.from_pretrained(export, use_cache=False, activation_function="gelu_pytorch_tanh")
    tokenizer = Tokenizer.from_file(str(export / "tokenizer.json"))
    length = model.config.n_positions
    validation = sequences(folder / "validation.txt", tokenizer, length)
    validation = validation[:: max(1, len(validation) // 2048)]
    theirs = evaluate(model, validation)

    model.transformer.load_state_dict(load_file(folder / "initial.safetensors"))
    training = sequences(folder / "training.txt", tokenizer, length)
    loader = DataLoader(training, batch_size=job["batch"] // length, shuffle=True, drop_last=True)
    train(model, chain.from_iterable(repeat(loader)), job)
    print(json.dumps({"train": theirs, "loop": evaluate(model, validation)}))


def mean_loss(model: PreTrainedModel, tokens: torch.Tensor, *, in_bf16: bool) -> torch.Tensor:
    """Return the loss on `tokens` [n, l + 1], in nats per token."""
    with torch.autocast("cpu", torch.bfloat16, enabled=in_bf16):
        logits = model(tokens[:, :-1]).logits
        return torch.nn.functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())


@torch.no_grad()
def evaluate(loss_of: Callable[[torch.Tensor], torch.Tensor], tokens: torch.Tensor) -> float:
    """Return the mean loss on `tokens`, eight sequences at a time."""
    return sum(len(part) * loss_of(part).item() for part in tokens.split(8)) / len(tokens)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
