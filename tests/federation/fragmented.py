"""A program whose heap has a large free block from the start, as after a round that needed much memory."""

import torch

from fedgpt2.cli.main import main as fedgpt2
from fedgpt2.model.device.memory import keep_freed_memory

FREED_MB = 600


def main(argv):
    keep_freed_memory()
    torch.empty(FREED_MB << 20, dtype=torch.uint8).numpy().fill(1)
    return fedgpt2(argv)
