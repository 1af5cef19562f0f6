"""torch imports DTensor, which takes seconds, only to see that the emulator's tensors are none."""

import sys
import types

import torch


def skip_dtensor():
    """Give this process a stand-in for that module."""
    stand_in = types.ModuleType("torch.distributed.tensor")
    stand_in.DTensor = type("DTensor", (), {})
    torch.distributed.tensor = sys.modules.setdefault(stand_in.__name__, stand_in)
