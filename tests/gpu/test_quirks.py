"""Drivers that refuse to pin, GPUs that share the host's memory, and the long sums of M1 and M2; all as fakes."""

from types import SimpleNamespace

import psutil
import pytest
import torch

from fedgpt2.config import Optimizer
from fedgpt2.model.device.memory import usable_memory
from fedgpt2.system.storage import pinned
from fedgpt2.training.optim.optimizers import WhitenedMuon
from tests.training.optim.models import direction_of

CUDA = torch.device("cuda:0")


@pytest.fixture
def allocator_settings(monkeypatch):
    """What torch's allocator has been told, in a process that has pinned nothing yet."""
    told = []
    monkeypatch.setattr(torch._C, "_accelerator_setAllocatorSettings", told.append)
    monkeypatch.setattr(pinned, "_pin_exact_sizes", pinned._pin_exact_sizes.__wrapped__)
    return told


@pytest.mark.usefixtures("allocator_settings")
@pytest.mark.parametrize("error", ["out of memory", "invalid argument"])
def test_a_buffer_that_the_driver_does_not_pin_is_ordinary_memory(monkeypatch, error):
    empty = torch.empty

    def refusing(*size, pin_memory=False, **options):
        if pin_memory:
            raise RuntimeError(f"CUDA error: {error}")
        return empty(*size, **options)

    monkeypatch.setattr(torch, "empty", refusing)
    buffer = pinned.host_buffer(100, CUDA)
    assert (buffer.nbytes, buffer.device.type) == (100, "cpu")


@pytest.mark.parametrize("variable", ["PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_ALLOC_CONF"])
def test_large_pinned_buffers_are_not_rounded_up_and_the_user_s_settings_stay(
    allocator_settings, monkeypatch, variable
):
    monkeypatch.delenv("PYTORCH_CUDA_ALLOC_CONF", raising=False)
    monkeypatch.setenv(variable, "expandable_segments:True")
    pinned.host_buffer(100, CUDA)
    assert allocator_settings == ["pinned_max_cached_size_mb:256,expandable_segments:True"]


@pytest.mark.parametrize(("is_integrated", "usable"), [(True, 115 + 2), (False, 41 + 2)])
def test_an_integrated_gpu_can_use_the_memory_of_the_file_cache(monkeypatch, is_integrated, usable):
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(is_integrated=is_integrated))
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (41, 128))
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda _: 2)
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(available=115))
    assert usable_memory(CUDA) == usable


class OnM1(torch.Tensor):
    """A tensor that says it is on mps, and whose batched products are wrong from 32,767 terms."""

    @property
    def device(self):
        return torch.device("mps")

    def to(self, _device):
        return self

    def __matmul__(self, other):
        product = super().__matmul__(other)
        return product + 1e4 if self.shape[-1] >= 32_767 else product


def test_a_mac_whitens_the_gradient_of_gpt2_s_embedding_as_a_cpu_does():
    gradient = torch.randn(1, 50_257, 4, generator=torch.Generator().manual_seed(0)) * torch.arange(1, 5)
    rule = WhitenedMuon(Optimizer(momentum=0.8, beta2=0.99, weight_decay=0.0))
    on_mac = direction_of(rule, gradient.as_subclass(OnM1))
    torch.testing.assert_close(on_mac, direction_of(rule, gradient), rtol=1e-3, atol=1e-4)
