"""What the states of the exact check cost a streaming miner of `small`: python -m benchmarks.attacks.states [--json]

The miner's own code computes an order with states and one without, on the emulated GPU of `shapes_only.py`. The
difference of the counted work is timed at an A100's rates. The host's work for a state, one copy and one hash, is
measured on this machine with one thread. It runs beside the step's gradient, and delays only one that is shorter.

Neither time depends on a step's sequences. So the result also says from how many tokens a step the GPU's time is at
most 5 %, and the host's is hidden, at an assumed 135,000 tokens a second. The host's memory is calculated from the
length of a state.
"""

import argparse
import json
import statistics
import sys
import threading
import time
from collections import Counter
from typing import Any, NamedTuple

import numpy as np
import torch
from tests.gpu import second_device, shapes_only

from benchmarks.bench.report import commit, hardware
from fedgpt2.config import PRESETS
from fedgpt2.miner.trainer import Trainer
from fedgpt2.miner.training_core import TrainingCore
from fedgpt2.model.flat_state import FlatState
from fedgpt2.protocol.digests import blob_digest
from fedgpt2.protocol.messages import Assignment, Caps, Order
from fedgpt2.training.codec.distance import state_bytes
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.optim.diloco import OwnWeights

# Counts a second: 85 % of an A100's 1,555 GB/s, 60 % of its 312 TFLOP/s in bf16, 80 % of its 19.5 in fp32; PCIe 4.0
_A100 = {
    "kernel_bytes": 1320e9,
    "flop_bfloat16": 187e12,
    "flop_float32": 15.6e12,
    "kernels": 200e3,  # launches
    "syncs": 50e3,
    "h2d_bytes": 24e9,
    "d2h_bytes": 24e9,
    "pageable_bytes": 12e9,  # in addition, so 8 GB/s without pinned memory
}
_SHAPE = PRESETS["small"]
_STEPS = 2  # of the measured order
_STEP_WINDOWS = 4
_MOST_STEPS = 20  # that the planner gives an order
_ORDERS = 2  # whose states a miner holds while one waits for its receipt, and the next is computed
_TOKENS_PER_SECOND = 135_000
_SHARE = 0.05
_REPEATS = 9
_DIGEST = "0" * 64


class _Measured(NamedTuple):
    counts: Counter[str]  # of an order after the first, which allocates
    peak: int  # bytes on the device
    pinned: int  # bytes on the host


def main() -> int:
    """Measure, and print the figures."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true")
    given = parser.parse_args()
    found = figures()
    if given.json:
        print(json.dumps({"commit": commit(), "hardware": hardware(), **found}))
    else:
        print("\n".join(f"{name}: {values}" for name, values in found.items()))
    return 0


def figures() -> dict[str, Any]:
    """Return the further time of a local step, and the further memory."""
    size = state_bytes(_SHAPE.schema())
    host = _host_seconds(size)
    shapes_only.install()
    without = _measure(states=False)
    with_states = _measure(states=True)
    further = with_states.counts - without.counts
    work = {name: count / _STEPS for name, count in sorted(further.items())}
    device = sum(work.get(name, 0.0) / rate for name, rate in _A100.items())  # nothing overlaps
    pinned = with_states.pinned - without.pinned
    return {
        "step": {
            "device_ms": 1e3 * device,
            "host_ms": 1e3 * host,
            "tokens_for_5_percent": round(device / _SHARE * _TOKENS_PER_SECOND),
            "tokens_that_hide_the_host": round(host * _TOKENS_PER_SECOND),
            "counted": work,
        },
        "device": {
            "gb_without": without.peak / 1e9,
            "gb_with": with_states.peak / 1e9,
            "further_gb": (with_states.peak - without.peak) / 1e9,
        },
        "host": {
            "state_mb": size / 1e6,
            "pinned_mb": pinned / 1e6,
            "gb_for_two_orders_of_20_steps": (pinned + _ORDERS * _MOST_STEPS * size) / 1e9,
        },
    }


def _host_seconds(size: int) -> float:
    """Return the median CPU time for copying a state out of the pinned buffer, and for hashing it."""
    pinned = np.random.default_rng(0).integers(0, 256, size, np.uint8)
    kept = []  # as in a miner, each copy needs new memory
    seconds = []
    for _ in range(_REPEATS):
        began = time.thread_time()
        kept.append(pinned.copy().data)
        blob_digest(kept[-1])
        seconds.append(time.thread_time() - began)
    return statistics.median(seconds)


def _measure(*, states: bool) -> _Measured:
    """Let a new miner compute two orders."""
    device = torch.device("cuda:0")
    second_device.state.peak = before = second_device.state.live
    weights = FlatState(_SHAPE.schema(), torch.zeros(_SHAPE.spec().parameters, device=device))
    core = TrainingCore(Trainer(device, Exact(_STEP_WINDOWS, "bf16")), OwnWeights(), weights.empty_like())
    windows = np.zeros((_STEPS * _STEP_WINDOWS, _SHAPE.block_size + 1), np.uint16)
    counts = []
    for number in (1, 2):
        with second_device.label("order"):
            core.compute(_order(number, states=states), weights, windows, threading.Event())
        counts.append(shapes_only.take_counts("order"))
    return _Measured(counts[1], second_device.state.peak - before, sum(each["pinned_bytes"] for each in counts))


def _order(number: int, *, states: bool) -> Order:
    windows = tuple(range(_STEPS * _STEP_WINDOWS))
    optimizer = {"optimizer": "muon", "lr": 0.003, "momentum": 0.8, "beta2": 0.99, "weight_decay": 0.1}
    return Order(
        run_id=_DIGEST,
        round=number,
        attempt=0,
        sender="validator",
        receiver="miner",
        parent=f"{number:064}",
        model=_SHAPE,
        state=(),
        assignment=Assignment(manifest=_DIGEST, manifest_length=2, slot=0, pages=(0,), windows=(windows,)),
        strategy="streaming",
        answer_codecs=(f"fragment{number}of6x2",),
        caps=Caps(answer_bytes=1 << 30),
        budget_seconds=60.0,
        ext={
            "stream": {"steps": _STEPS, "next_steps": _STEPS, **optimizer},
            "log": {"seed": _DIGEST, "windows": _STEP_WINDOWS, "states": states},
        },
    )


if __name__ == "__main__":
    sys.exit(main())
