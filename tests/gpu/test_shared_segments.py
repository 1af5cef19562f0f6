"""A GPU copies to shared memory directly if its driver pins that, and more slowly if not."""

import logging
import sys

import pytest
import torch

from fedgpt2.system.storage.shared_memory import Segment
from tests.gpu import second_device
from tests.gpu.federation import EMULATED
from tests.gpu.isolated import isolated


def created(device):
    segment = Segment.create(4096)
    segment.pin(device)
    return torch.from_numpy(segment.bytes)


@EMULATED
@pytest.mark.skipif(sys.platform != "linux", reason="memory is shared only on Linux")
@isolated
def test_a_segment_is_pinned_while_it_is_used_and_works_unpinned():
    logging.disable()
    second_device.install()
    second_device.state.pinnable = 4096
    device = torch.device("cuda:1")
    first = created(device)
    refused = created(device)
    assert first.is_pinned()
    assert not refused.is_pinned()
    refused.copy_(torch.full((4096,), 7, dtype=torch.uint8, device=device))
    assert refused.tolist() == [7] * 4096
    del first
    assert created(device).is_pinned()
    assert second_device.state.contexts == {1}
