"""The plain loop with which `recipes.py` compares `fedgpt2 train`. It uses nothing of this project.

    python -m benchmarks.fine_tuning.recipes_loop JOB.json OUT

The job has the model's name, whether to compute in bf16, AdamW's settings, the tokens and learning rate of each step,
and the validation data. The loop prints its validation losses as JSON, and saves the model to OUT.
"""

import json
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import torch
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedModel


def main() -> None:
    """Train, evaluate and save."""
    job = json.loads(Path(sys.argv[1]).read_text())
    config = AutoConfig.from_pretrained(job["model"], use_cache=False)
    if config.model_type == "gpt2":
        config.activation_function = "gelu_pytorch_tanh"  # the same function, by a faster kernel
    model = AutoModelForCausalLM.from_pretrained(job["model"], config=config, dtype=torch.float32)
    model.eval()  # without dropout, which `train` lacks too

    matrices = [each for each in model.parameters() if each.ndim > 1]
    vectors = [each for each in model.parameters() if each.ndim == 1]
    groups = [{"params": matrices}, {"params": vectors, "weight_decay": 0.0}]
    optimizer = torch.optim.AdamW(groups, fused=True, **job["adamw"])

    validation = torch.tensor(job["validation"])
    loss_of = partial(mean_loss, model, in_bf16=job["bf16"])
    losses = [evaluate(loss_of, validation)]
    for step in job["steps"]:
        loss_of(torch.tensor(step["tokens"])).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), job["clip"])
        for group in optimizer.param_groups:
            group["lr"] = step["lr"]
        optimizer.step()
        optimizer.zero_grad()
        if step["evaluate"]:
            losses.append(evaluate(loss_of, validation))
    model.save_pretrained(sys.argv[2])
    print(json.dumps(losses))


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
    main()
