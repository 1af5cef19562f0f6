"""The emulator refuses what a GPU refuses, and counts what it says."""

import pytest
import torch
import torch.nn.functional as F

from tests.gpu import second_device
from tests.gpu.isolated import isolated


@isolated
def test_mistakes_that_cuda_refuses_are_refused():
    second_device.install()
    x, host = torch.ones(4, device="cuda:1"), torch.ones(4)
    mistakes = (
        lambda: x + host,
        lambda: x + torch.ones(4, device="cuda:0"),
        lambda: host.add_(x),
        lambda: torch.add(x, x, out=host),
        lambda: torch.zeros(()).add_(x.sum()),
        lambda: torch.stack([x, host]),
        x.numpy,
        x.__array__,
        x.data_ptr,
        lambda: x.normal_(generator=torch.Generator()),
        lambda: F.embedding(torch.tensor([0]), x.view(2, 2)),
    )
    for mistake in mistakes:
        with pytest.raises((RuntimeError, TypeError)):
            mistake()


@isolated
def test_autocast_and_backward_give_real_numbers():
    second_device.install()
    x, weight = torch.ones(1, 4, device="cuda:1"), torch.eye(4).to("cuda:1").requires_grad_()
    with torch.autocast("cuda", dtype=torch.bfloat16):
        y = x @ weight
    y.float().sum().backward()
    assert (y.dtype, weight.grad.device) == (torch.bfloat16, x.device)
    assert weight.grad.cpu().equal(torch.ones(4, 4))


@isolated
def test_a_copy_to_pinned_memory_arrives_at_the_next_synchronisation():
    second_device.install(memory=1000)
    host = torch.zeros(8, pin_memory=True)
    assert torch.from_numpy(host[2:].numpy()).is_pinned()
    assert not torch.zeros(8).is_pinned()
    with second_device.label("copies"):
        x = host.to("cuda:1", non_blocking=True).add_(1)
        host[:4].copy_(x[:4], non_blocking=True)
    assert (host.sum(), second_device.counts["copies"]["syncs"]) == (0, 0)
    torch.cuda.current_stream(x.device).synchronize()
    assert host.sum() == 4
    assert second_device.sizes["copies"] == {"allocation": [32], "h2d": [32], "d2h": [16]}
    assert torch.cuda.mem_get_info(1) == (968, 1000)


@isolated
def test_mps_has_no_float64():
    second_device.install(kind="mps")
    x = torch.ones(4, device="mps")
    assert (x.device, x.sum().item(), torch.cuda.is_available()) == (torch.device("mps:0"), 4, False)
    for mistake in (x.double, lambda: x.sum(dtype=torch.float64), lambda: x.to("cpu", torch.float64)):
        with pytest.raises(TypeError, match="float64"):
            mistake()
