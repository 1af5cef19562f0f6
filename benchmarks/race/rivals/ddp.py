"""PyTorch's DistributedDataParallel, with gradients in fp16 or compressed by PowerSGD."""

import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

from benchmarks.race.rivals.recipes import Task

_PORT = 29500


def distributed(model: nn.Module, task: Task) -> nn.Module:
    """Connect to the other machines, and return a model whose backward pass averages their gradients."""
    dist.init_process_group(
        "gloo", f"tcp://{task.addresses[0]}:{_PORT}", rank=task.rank, world_size=len(task.addresses)
    )
    # Small buckets travel during the backward pass. The seed has given all machines the same weights.
    # PowerSGD's hook takes only one bucket over gloo.
    rank = task.recipe.power_rank
    wrapped = DistributedDataParallel(
        model, bucket_cap_mb=4096 if rank else 1, init_sync=False, forward_sync_buffers=False
    )
    if rank:
        state = PowerSGDState(None, matrix_approximation_rank=rank, start_powerSGD_iter=2, min_compression_rate=1)
        wrapped.register_comm_hook(state, powerSGD_hook)
    else:
        wrapped.register_comm_hook(None, fp16_compress_hook)
    return wrapped
