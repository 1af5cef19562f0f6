"""Allocate host memory for bytes that are copied to or from a device."""

import torch
from torch import Tensor

__all__ = ["host_buffer"]


def host_buffer(size: int, device: torch.device | None = None) -> Tensor:
    """Allocate `size` bytes (uint8) on the host; pinned (page-locked) if `device` is a CUDA device.

    A GPU reads and writes pinned memory directly, without work for the CPU. Pinning is slow, so keep the buffer.
    """
    return torch.empty(size, dtype=torch.uint8, pin_memory=device is not None and device.type == "cuda")
