"""A plain loop with autograd and AdamW on `nano`, for `cpu_time.py`; with torchrun's variables it is DDP over gloo.

    python -m benchmarks.gpus.cpu_time_loop SEQUENCES

It imports nothing of the product. Each process prints its CPU seconds for a token of the steps after the first.
"""

import os
import sys
import time
from contextlib import nullcontext

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from benchmarks.race.rivals.models import build_model, mean_loss
from benchmarks.race.rivals.recipes import LENGTH

_STEPS = 6
_MICRO_BATCH = 8


def main(sequences: int) -> None:
    """Train on random tokens, with so many `sequences` in each process's part of a step."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    model = build_model("nano")
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    batches = torch.randint(model.config.vocab_size, (1 + _STEPS, sequences, LENGTH + 1))
    accumulating = nullcontext
    if "RANK" in os.environ:
        dist.init_process_group("gloo")
        model = DistributedDataParallel(model)
        accumulating = model.no_sync

    ends = []
    for batch in batches:
        parts = batch.split(_MICRO_BATCH)
        for part in parts:
            with nullcontext() if part is parts[-1] else accumulating():
                (mean_loss(model, part) * len(part) / sequences).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        ends.append(time.process_time())
    sys.stdout.write(f"{(ends[-1] - ends[0]) / (_STEPS * sequences * LENGTH)}\n")
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main(int(sys.argv[1]))
