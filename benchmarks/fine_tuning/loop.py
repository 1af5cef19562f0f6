"""The rivals of `alone.py`: a tuned plain loop with transformers and peft, and TRL. They use nothing of the product.

    python -m benchmarks.fine_tuning.loop {loop,trl} MODEL DATA OUT RANK RATE LENGTH

RANK 0 trains all weights. DATA is a text, of which LENGTH tokens are trained, or conversations in JSON Lines, for
LENGTH epochs. Neither rival writes a checkpoint, and they evaluate only if all weights are trained: four times, on as
many sequences as `fedgpt2 train`.
"""

import json
import math
import random
import sys
from pathlib import Path
from statistics import fmean
from typing import Any, TypeAlias

import torch
from torch.nn.utils.rnn import pad_sequence
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer, get_linear_schedule_with_warmup

from benchmarks.race.rivals.arithmetic import fastest_dtype

SEQUENCE = 128  # tokens
BATCH = 8  # sequences or conversations
_EVALUATIONS = 4
_VALIDATION = 32  # sequences
_WARMUP = 0.05  # of the steps

Library: TypeAlias = Any  # a model or tokeniser of transformers
Row = tuple[list[int], int]  # tokens, and the place of the first one that is learnt


def read_rows(data: Path, tokenizer: Library) -> list[Row]:
    """Return the sequences of a text, or conversations of which the last answer is learnt."""
    if data.suffix == ".txt":
        tokens = torch.tensor(tokenizer(data.read_text(encoding="utf-8"), verbose=False).input_ids)
        return [(row, 1) for row in tokens.unfold(0, SEQUENCE + 1, SEQUENCE).tolist()]
    chats = _conversations(data)
    whole = tokenizer.apply_chat_template(chats, return_dict=False)
    prompts = tokenizer.apply_chat_template(
        [each[:-1] for each in chats], return_dict=False, add_generation_prompt=True
    )
    # the line break after an answer's end token is no part of it
    return [(row[:-1], len(prompt)) for row, prompt in zip(whole, prompts, strict=True)]


def _conversations(data: Path) -> list[Any]:
    return [json.loads(line)["messages"] for line in data.read_text(encoding="utf-8").splitlines()]


def losses_of(model: Library, rows: list[Row]) -> torch.Tensor:
    """Return the loss of each learnt token. The head is computed only for these."""
    tokens = pad_sequence([torch.tensor(row) for row, _ in rows], batch_first=True)
    learnt = torch.tensor([[first <= at < len(row) for at in range(1, tokens.shape[1])] for row, first in rows])
    logits = model.lm_head(model.base_model(tokens[:, :-1])[0][learnt])
    return torch.nn.functional.cross_entropy(logits.float(), tokens[:, 1:][learnt], reduction="none")


def load(name: str | Path, dtype: torch.dtype) -> Library:
    """Load a model without dropout, and with the fast kernel for GPT-2's activation."""
    config = AutoConfig.from_pretrained(name, use_cache=False)
    if config.model_type == "gpt2":
        config.update({"activation_function": "gelu_pytorch_tanh", "attn_pdrop": 0, "embd_pdrop": 0, "resid_pdrop": 0})
    return AutoModelForCausalLM.from_pretrained(name, config=config, dtype=dtype)


def train_by_loop(model: Library, rows: list[Row], validation: list[Row], rate: float, dtype: torch.dtype) -> None:
    """Take a step of fused AdamW for each batch of `rows`, with a linear decay."""

    @torch.autocast("cpu", dtype, enabled=dtype != torch.float32)
    def loss_at(first: int, source: list[Row]) -> torch.Tensor:
        return losses_of(model, source[first : first + BATCH]).mean()

    @torch.no_grad()
    def evaluate() -> None:
        if validation:
            print(fmean(float(loss_at(first, validation)) for first in range(0, len(validation), BATCH)))

    weights = [each for each in model.parameters() if each.requires_grad]
    optimizer = torch.optim.AdamW(weights, rate, fused=True)
    steps = range(0, len(rows), BATCH)
    schedule = get_linear_schedule_with_warmup(optimizer, round(_WARMUP * len(steps)), len(steps))
    for first in steps:
        if first in steps[:: math.ceil(len(steps) / (_EVALUATIONS - 1))]:
            evaluate()
        torch.autograd.backward(loss_at(first, rows))
        torch.nn.utils.clip_grad_norm_(weights, 1.0)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    evaluate()


def train_by_trl(model: Library, tokenizer: Library, data: Path, out: str, rate: float, epochs: float) -> None:
    """Train on conversations with `SFTTrainer`, without recomputing activations."""
    from datasets import Dataset
    from trl import SFTConfig, SFTTrainer

    pairs = [{"prompt": each[:-1], "completion": each[-1:]} for each in _conversations(data)]
    settings = SFTConfig(
        out,
        num_train_epochs=epochs,
        learning_rate=rate,
        warmup_steps=_WARMUP,
        use_cpu=True,
        bf16=model.dtype == torch.bfloat16,
        activation_checkpointing=False,
        save_strategy="no",
        disable_tqdm=True,
    )
    SFTTrainer(model, settings, train_dataset=Dataset.from_list(pairs), processing_class=tokenizer).train()


def main(kind: str, name: str, data: Path, out: str, rank: int, rate: float, length: float) -> None:
    """Train and save."""
    dtype = fastest_dtype()
    torch.manual_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(name)
    model = trained = load(name, dtype if rank else torch.float32)
    if rank:
        from peft import LoraConfig, get_peft_model

        trained = get_peft_model(model, LoraConfig(r=rank, lora_alpha=2 * rank, target_modules="all-linear"))
    if kind == "trl":
        train_by_trl(trained, tokenizer, data, out, rate, length)
    else:
        rows = read_rows(data, tokenizer)
        validation = [] if rank else [rows.pop() for _ in range(_VALIDATION)]
        count = round(length / SEQUENCE if data.suffix == ".txt" else length * len(rows))
        draw = random.Random(0)  # noqa: S311  (an order, not a secret)
        shuffled = [row for _ in range(1 + count // len(rows)) for row in draw.sample(rows, len(rows))]
        train_by_loop(model, shuffled[:count], validation, rate, dtype)
    trained.save_pretrained(out)
    tokenizer.save_pretrained(out)


if __name__ == "__main__":
    kind, name, data, out, rank, rate, length = sys.argv[1:]
    main(kind, name, Path(data), out, int(rank), float(rate), float(length))
