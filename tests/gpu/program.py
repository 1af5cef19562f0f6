"""`fedgpt2` on a GPU that the test describes in the environment variable GPU, as JSON:

kind      cuda or mps
real      use this machine's GPU, not the emulator
memory    bytes that the program may use on it
card      a folder; the programs with the same one share that memory
shapes    the emulated GPU computes only shapes, so that a large model takes little time
fast      the emulated GPU passes the trial of the fast step, though not that of compiled layers
broken    the round in which a miner's GPU fails for good; 0: before the first order
wrong     the emulated GPU computes wrong numbers
layout    the name of a miner's `MinerLayout`, whatever its memory
drawing   a validator draws a step of every streaming answer for an exact check
report    file for the emulator's counts, by round, and for the GPUs that were used
"""

import importlib
import json
import os
import sys
from contextlib import suppress
from pathlib import Path

import torch

from fedgpt2.cli.main import main as fedgpt2
from fedgpt2.miner import workspace
from fedgpt2.miner.job import Job
from fedgpt2.model import gpt2
from fedgpt2.system.launch.start_and_exit import prepare_streams
from fedgpt2.training.memory_table import MinerLayout
from fedgpt2.validator.audit import exact as exact_audit
from fedgpt2.validator.round_state import RoundState
from fedgpt2.validator.step import evaluation
from tests.gpu import second_device, shapes_only
from tests.support.trials import decide_trials

_NO_TRITON = "RuntimeError: Cannot find a working triton installation. (emulated)"


def main(argv):
    gpu = json.loads(os.environ["GPU"])
    torch.set_num_threads(1)
    if not gpu["real"]:
        if argv[0] in ("train", "evaluate", "sample"):  # peft would import it later, and it would then look for CUDA
            prepare_streams()  # as the command does before that import
            importlib.import_module("bitsandbytes")
        if gpu.get("shapes"):
            shapes_only.install()
            shapes_only.pass_audits()
        second_device.install(kind=gpu["kind"], memory=gpu.get("memory"), numbers=not gpu.get("shapes"))
        second_device.state.card = gpu.get("card") and Path(gpu["card"])
        _label_rounds()
        evaluation._SAMPLE_TOKENS = 2
        # the process of a trial would not have the emulated GPU
        decide_trials(packed="" if gpu.get("fast") else _NO_TRITON, compiled=_NO_TRITON)
    elif "memory" in gpu:
        _limit_real_memory(gpu["kind"], gpu["memory"])
    if "broken" in gpu:
        _break_in(gpu["broken"], real=gpu["real"])
    if gpu.get("wrong"):
        attend = gpt2.Attention.forward
        gpt2.Attention.forward = lambda self, x, *how: attend(self, x, *how) * (1.0 if x.device.type == "cpu" else 1.5)
    if "layout" in gpu:
        workspace.miner_layout = lambda *_: MinerLayout[gpu["layout"]]
    if gpu.get("drawing"):
        exact_audit.covered_chance = lambda *_: 1.0
    try:
        return fedgpt2(argv)
    finally:
        found = {"counts": second_device.counts, "sizes": second_device.sizes}
        Path(gpu["report"]).write_text(json.dumps(found | {"contexts": sorted(second_device.state.contexts)}))


def _label_rounds():
    """Count all work under the number of its round; that of other threads under the round that began last."""
    work, compute = RoundState.work, Job._compute

    def labelled_work(self, phase, function, *args, **kwargs):
        if phase == "snapshot":
            second_device.state.unlabelled = str(self.number)
        return work(self, phase, second_device.label(str(self.number))(function), *args, **kwargs)

    def labelled_compute(self, *args):
        second_device.state.unlabelled = str(self.plan.order.round)
        return compute(self, *args)

    RoundState.work, Job._compute = labelled_work, labelled_compute


def _limit_real_memory(kind, size):
    if kind == "mps":
        torch.mps.set_per_process_memory_fraction(size / torch.mps.recommended_max_memory())
    for number in range(torch.cuda.device_count()):
        total = torch.cuda.get_device_properties(number).total_memory
        torch.cuda.set_per_process_memory_fraction(size / total, number)


def _break_in(number, *, real):
    def fail():
        if not real:
            second_device.state.fault = lambda: torch.AcceleratorError("CUDA error: unspecified launch failure\nMore")
            return
        device = torch.device("cuda", torch.cuda.device_count() - 1)
        with suppress(RuntimeError):  # an index out of range fails an assertion in the kernel, and CUDA with it
            torch.zeros(1, device=device)[torch.tensor([9], device=device)].item()

    def failing(self, *args):
        if self.plan.order.round == number:
            fail()
        return compute(self, *args)

    compute, Job._compute = Job._compute, failing
    if not number:
        fail()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
