"""Time the DP-SGD of Opacus on the order in the working folder, whose `steps` are counted in rows.

As a protected site does, it trains only the second factors, sorts a step's rows by length, and computes logits only
for the answers. Its passes have as many rows as give the highest rate.
"""

import random
from pathlib import Path

import torch
from opacus import GradSampleModule
from opacus.optimizers import DPOptimizer

from benchmarks.gpu.rivals import libraries
from benchmarks.gpu.rivals.batches import IGNORED, Document, read_documents, tensors_of
from benchmarks.gpu.rivals.clock import Clock
from benchmarks.gpu.rivals.order import PADDED, Order, tell

_PASS_ROWS = (16, 32, 64, 256)


def main(order: Order) -> None:
    """Report the highest rows a second, of the sizes of pass that fit into the memory."""
    device = torch.device("cuda:0" if torch.cuda.is_available() else "cpu")
    dtype = torch.bfloat16 if device.type == "cuda" and torch.cuda.is_bf16_supported(False) else torch.float32
    torch.backends.cuda.enable_cudnn_sdp(False)  # it makes a plan for each new shape
    model, tokeniser = libraries.load(order, device, dtype)
    for name, weight in model.named_parameters():
        weight.requires_grad_("lora_B" in name)
    rows = read_documents(Path(order.data, "train.jsonl"), tokeniser, order.sequence)
    adam = torch.optim.Adam([each for each in model.parameters() if each.requires_grad], order.rate, fused=True)
    optimizer = DPOptimizer(adam, noise_multiplier=1.0, max_grad_norm=0.1, expected_batch_size=order.steps[0])
    GradSampleModule(model, loss_reduction="sum")  # adds its hooks

    def step(drawn: list[Document], pass_rows: int) -> None:
        drawn.sort(key=lambda each: len(each.tokens))
        for first in range(0, len(drawn), pass_rows):
            with torch.autocast(device.type, dtype, enabled=dtype != torch.float32):
                loss = _summed_loss(model.get_base_model(), drawn[first : first + pass_rows], device)
            loss.backward()
            optimizer.signal_skip_step(first + pass_rows < len(drawn))
            optimizer.step()
            optimizer.zero_grad()

    draw = random.Random(0)  # noqa: S311  (only the time counts)
    best = 0.0
    for pass_rows in _PASS_ROWS:
        clock = Clock(device)
        try:
            for size in order.steps:
                step(draw.sample(rows, size), pass_rows)
                clock.tick(size)
        except torch.OutOfMemoryError:
            if not best:
                raise
            return
        best = max(best, clock.steady_rate(len(order.steps) - 1))
        tell(rows_per_second=best)


def _summed_loss(model: libraries.Library, rows: list[Document], device: torch.device) -> torch.Tensor:
    host = tensors_of(rows, PADDED, torch.device("cpu"))
    targets = host["labels"][:, 1:].flatten()
    places = (targets != IGNORED).nonzero()[:, 0]  # on the host, so that it need not wait for the device
    hidden = model.model(host["input_ids"][:, :-1].to(device)).last_hidden_state.flatten(0, 1)
    logits = model.lm_head(hidden.index_select(0, places.to(device)))
    return torch.nn.functional.cross_entropy(logits.float(), targets[places].to(device), reduction="sum")


if __name__ == "__main__":
    main(Order.read())
