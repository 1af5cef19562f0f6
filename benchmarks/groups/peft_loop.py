"""The plain loop with which `friend.py` compares a group: LoRA with peft. It uses nothing of this project.

    python -m benchmarks.groups.peft_loop MODEL TEXT OUT

It has the rank, batch size and learning rate of the README's line, but it never evaluates. It trains until Ctrl-C,
saves the adapter to the folder OUT, and writes the number of its tokens to OUT/tokens.json.
"""

import json
import signal
import sys
import threading
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer

SEQUENCE = 128  # tokens
BATCH = 8  # sequences


def main() -> None:
    """Train and save."""
    name, text, out = sys.argv[1:]
    stop = threading.Event()
    signal.signal(signal.SIGINT, lambda *_: stop.set())
    torch.manual_seed(0)

    # the same activation function as GPT-2's own, by a faster kernel
    base = AutoModelForCausalLM.from_pretrained(name, activation_function="gelu_pytorch_tanh", use_cache=False)
    adapters = LoraConfig(r=16, lora_alpha=32, target_modules="all-linear", fan_in_fan_out=True, task_type="CAUSAL_LM")
    model = get_peft_model(base, adapters).eval()  # without dropout, which `train` lacks too
    trained = [each for each in model.parameters() if each.requires_grad]
    optimizer = torch.optim.AdamW(trained, lr=1.2e-3, betas=(0.8, 0.99), weight_decay=0.0, fused=True)

    ids = AutoTokenizer.from_pretrained(name)(Path(text).read_text(encoding="utf-8"), verbose=False)["input_ids"]
    sequences = torch.tensor(ids).unfold(0, SEQUENCE + 1, SEQUENCE)
    tokens = 0
    while not stop.is_set():
        for batch in DataLoader(sequences, batch_size=BATCH, shuffle=True):
            logits = model(batch[:, :-1]).logits
            torch.nn.functional.cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten()).backward()
            torch.nn.utils.clip_grad_norm_(trained, 1.0)
            optimizer.step()
            optimizer.zero_grad()
            tokens += len(batch) * SEQUENCE
            if stop.is_set():
                break
    model.save_pretrained(out)
    Path(out, "tokens.json").write_text(json.dumps(tokens))


if __name__ == "__main__":
    main()
