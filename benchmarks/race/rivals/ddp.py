"""PyTorch's DistributedDataParallel, with gradients in fp16."""

import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel

from benchmarks.race.rivals.recipes import Task

_PORT = 29500


def distributed(model: nn.Module, task: Task) -> nn.Module:
    """Connect to the other machines, and return a model whose backward pass averages their gradients."""
    dist.init_process_group(
        "gloo", f"tcp://{task.addresses[0]}:{_PORT}", rank=task.rank, world_size=len(task.addresses)
    )
    # Small buckets travel during the backward pass. The seed has given all machines the same weights.
    wrapped = DistributedDataParallel(model, bucket_cap_mb=1, init_sync=False, forward_sync_buffers=False)
    wrapped.register_comm_hook(None, fp16_compress_hook)
    return wrapped
