"""A miner of several processes, each with a GPU. Threads stand in for the processes, and queues for NCCL."""

import multiprocessing
import queue
import threading

import pytest
import torch
import torch.distributed as dist

from fedgpt2.errors import DeviceError
from fedgpt2.model.gpt2 import GPT2, initialise
from fedgpt2.training.gradient import distributed, processes
from fedgpt2.training.gradient.processes import Processes
from fedgpt2.training.gradient.strategy import Exact
from tests.gpu import second_device
from tests.gpu.isolated import isolated
from tests.gpu.test_kernels import SHAPE, WINDOWS, gradient
from tests.waiting import TIMEOUT


@isolated
def test_two_gpus_give_the_gradient_of_one_cpu():
    second_device.install()
    down, up, (one, other), alone = queue.Queue(), queue.Queue(), multiprocessing.Pipe(), threading.Lock()
    dist.broadcast = lambda x, _: x.copy_(down.get(timeout=TIMEOUT)) if x.device.index else down.put(x.cpu())
    dist.reduce = lambda x, _: up.put(x.cpu()) if x.device.index else x.add_(up.get(timeout=TIMEOUT).to(x.device))

    def strategy(*args, **kwargs):
        with alone:  # the emulator's backward pass serves one GPU at a time
            return Exact(2, "fp32")(*args, **kwargs)

    helper = (Processes(1, 2, [other]), strategy, torch.device("cuda:1"))
    thread = threading.Thread(target=distributed.compute_parts, args=helper, daemon=True)
    thread.start()
    found, _ = gradient(distributed.Distributed(strategy, Processes(0, 2, [one])), "cuda:0")
    one.close()
    thread.join()
    torch.testing.assert_close(found, gradient(Exact(2, "fp32"), "cpu")[0])


@isolated
def test_nccl_is_told_its_gpu():
    second_device.install()
    told = {}
    dist.init_process_group = lambda backend, **settings: told.update(settings, backend=backend)
    processes._call = lambda _store, _host: ("secret", [])
    processes._connect(torch.device("cuda:1"), dist.HashStore(), 1, 2, local=True)
    assert (told["backend"], told["device_id"], torch.cuda.current_device()) == ("nccl", torch.device("cuda:1"), 1)


@isolated
def test_a_process_whose_gpu_has_failed_ends():
    second_device.install()
    model = GPT2(SHAPE, initialise(SHAPE, 0).to("cuda:1"))
    out = model.weights.empty_like()
    second_device.state.fault = lambda: torch.AcceleratorError("CUDA error: an illegal memory access was encountered")
    with pytest.raises(DeviceError, match="cuda:1 no longer computes"):
        distributed._compute(Exact(2, "fp32"), model, WINDOWS, None, out, threading.Event())
