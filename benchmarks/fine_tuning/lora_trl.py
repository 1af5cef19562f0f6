"""The baseline of `lora.py`: TRL's SFTTrainer with peft, in a process that imports nothing of this project.

    python -m benchmarks.fine_tuning.lora_trl MODEL RANK RATE EPOCHS OUT

It reads data/ and tokenizer/ in the current folder. The defaults are TRL's (AdamW, batches of 8, linear decay), but in
fp32 and without recomputation, which is faster on a CPU. Like `fedgpt2 train`, it evaluates and saves the adapter.
"""

import json
import sys
from pathlib import Path

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer
from trl import SFTConfig, SFTTrainer


def split(name: str) -> Dataset:
    """Read a file of conversations."""
    return Dataset.from_list([json.loads(line) for line in Path("data", f"{name}.jsonl").read_text().splitlines()])


def main() -> None:
    """Train and save."""
    model, rank, rate, epochs, out = sys.argv[1:]
    settings = SFTConfig(
        out,
        assistant_only_loss=True,
        num_train_epochs=float(epochs),
        learning_rate=float(rate),
        use_cpu=True,
        bf16=False,
        activation_checkpointing=False,
        eval_strategy="epoch",
        save_strategy="no",
        disable_tqdm=True,
    )
    trainer = SFTTrainer(
        AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32),
        settings,
        train_dataset=split("train"),
        eval_dataset=split("validation"),
        processing_class=AutoTokenizer.from_pretrained("tokenizer"),
        peft_config=LoraConfig(r=int(rank), lora_alpha=32, target_modules="all-linear", task_type="CAUSAL_LM"),
    )
    trainer.train()
    trainer.save_model(out)


if __name__ == "__main__":
    main()
