"""A miner of several processes, each with a GPU. Threads stand in for the processes, and queues for NCCL."""

import logging.handlers
import multiprocessing
import queue
import tempfile
import threading
import time
from collections import defaultdict
from contextlib import contextmanager
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.distributed as dist

import fedgpt2
from fedgpt2.errors import DeviceError, SetupError
from fedgpt2.model.gpt2 import GPT2, initialise
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.training.gradient import distributed, process_group
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.process_group import Processes
from fedgpt2.validator.step import evaluation
from tests.gpu import second_device
from tests.gpu.isolated import isolated
from tests.gpu.test_kernels import SHAPE, WINDOWS, gradient
from tests.support.waiting import FOREVER, TIMEOUT


@contextmanager
def two_gpus(seconds=(1.0, 1.0)):
    """Yield the strategy of two GPUs that need so many `seconds` for a sequence, and the list of their parts' times."""
    second_device.install()
    down, up, (one, other), alone = queue.Queue(), queue.Queue(), multiprocessing.Pipe(), threading.Lock()
    dist.broadcast = lambda x, _: x.copy_(down.get(timeout=TIMEOUT)) if x.device.index else down.put(x.cpu())
    dist.reduce = lambda x, _: up.put(x.cpu()) if x.device.index else x.add_(up.get(timeout=TIMEOUT).to(x.device))
    clocks = defaultdict(float)  # by thread
    distributed.time = SimpleNamespace(monotonic=lambda: clocks[threading.get_ident()])
    times = []

    def strategy(model, windows, **kwargs):
        times.append(len(windows) * seconds[model.device.index])
        clocks[threading.get_ident()] += len(windows) * seconds[model.device.index]
        with alone:  # the emulator's backward pass serves one GPU at a time
            return Exact(2, "fp32")(model, windows, **kwargs)

    helper = (Processes(1, 2, [other]), strategy, torch.device("cuda:1"))
    thread = threading.Thread(target=distributed.compute_parts, args=helper, daemon=True)
    thread.start()
    yield distributed.Distributed(strategy, Processes(0, 2, [one])), times
    one.close()
    thread.join()


@pytest.mark.slow
@isolated
def test_two_gpus_give_the_gradient_of_one_cpu():
    with two_gpus() as (strategy, _):
        found, _ = gradient(strategy, "cuda:0")
    torch.testing.assert_close(found, gradient(Exact(2, "fp32"), "cpu")[0])


@pytest.mark.slow
@pytest.mark.parametrize(("windows", "seconds"), [(3, 3), (10, 8)])
@isolated
def test_a_gpu_of_a_quarter_of_the_speed_gets_what_it_finishes_in_time(windows, seconds):
    text = np.resize(WINDOWS, (windows, WINDOWS.shape[1]))
    with two_gpus((1.0, 4.0)) as (strategy, times):
        model = GPT2(SHAPE, initialise(SHAPE, 0).to("cuda:0"))
        found = model.weights.empty_like()
        for _ in range(4):
            times.clear()
            strategy(model, text, out=found, stop=threading.Event())
    assert max(times) == seconds
    wanted = model.weights.empty_like()
    Exact(2, "fp32")(model, text, out=wanted, stop=threading.Event())
    torch.testing.assert_close(found.flat.cpu(), wanted.flat.cpu())


def connect(all_reduce):
    """Connect as the second of two GPUs; returns what torch.distributed is told."""
    second_device.install()
    told = {}
    dist.init_process_group = lambda backend, **settings: told.update(settings, backend=backend)
    dist.all_reduce = all_reduce
    process_group._call = lambda _store, _host: ("secret", [])
    store = dist.HashStore()
    dist.PrefixStore("secret", store).set("ready 0", "")
    process_group._connect(torch.device("cuda:1"), store, 1, 2, local=True)
    return told


@isolated
def test_nccl_is_told_its_gpu():
    told = connect(lambda numbers: numbers.mul_(2))
    assert (told["backend"], told["device_id"], torch.cuda.current_device()) == ("nccl", torch.device("cuda:1"), 1)


@isolated
def test_one_wrong_number_in_the_sum_of_nccl_ends_the_run():
    with pytest.raises(SetupError, match="wrong sums"):
        connect(lambda numbers: numbers[:-1].mul_(2))


@isolated
def test_a_hang_of_nccl_is_named_with_its_remedy():
    process_group._USUAL_SECONDS, process_group._TRIAL_SECONDS = 0.05, 0.1
    logging.disable()
    with pytest.raises(SetupError, match="NCCL_P2P_DISABLE=1"):
        connect(lambda _numbers: time.sleep(FOREVER))


@isolated
def test_a_slow_start_of_nccl_gets_a_warning_and_goes_on():
    process_group._USUAL_SECONDS = 0.01
    warnings = queue.SimpleQueue()
    logging.getLogger().addHandler(logging.handlers.QueueHandler(warnings))

    def add_after_the_warning(numbers):
        if "NCCL_P2P_DISABLE=1" in warnings.get().getMessage():
            numbers.mul_(2)

    assert connect(add_after_the_warning)["backend"] == "nccl"
    assert warnings.empty()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("capabilities", "taken", "used", "why"),
    [
        ([(8, 9), (6, 1)], [0, 0], 0, "no kernels"),
        ([(6, 1), (8, 9)], [0, 0], 1, "no kernels"),
        ([(8, 9), (8, 9)], [0, 2**36 - 10**6], 0, "free memory"),
        ([(8, 9), (8, 9)], [2**36 - 10**6, 0], 1, "free memory"),
    ],
)
@isolated
def test_train_leaves_out_a_card_that_cannot_work(capabilities, taken, used, why):
    second_device.install(capabilities=capabilities)
    second_device.state.taken = dict(enumerate(taken))
    evaluation._SAMPLE_TOKENS = 2
    lines = []
    observer = Observer()
    observer.notice = lines.append
    with tempfile.TemporaryDirectory() as folder:
        run = fedgpt2.train(
            observer=observer,
            rounds=1,
            model={"preset": "1x1x4x16"},
            data={"source": "sample"},
            gradient={"compile": "off"},
            validator={"port": 0},
            run={"dir": folder, "threads": 1, "eval_windows": 1},
        )
    assert 1 in run.checkpoints
    assert any(f"cuda:{1 - used}" in line and why in line for line in lines)
    assert any(line.endswith(f"directly on cuda:{used}") for line in lines)


@isolated
def test_a_process_whose_gpu_has_failed_ends():
    second_device.install()
    model = GPT2(SHAPE, initialise(SHAPE, 0).to("cuda:1"))
    out = model.weights.empty_like()
    second_device.state.fault = lambda: torch.AcceleratorError("CUDA error: an illegal memory access was encountered")
    with pytest.raises(DeviceError, match="cuda:1 no longer computes"):
        distributed._compute(Exact(2, "fp32"), model, WINDOWS, None, out, threading.Event())
