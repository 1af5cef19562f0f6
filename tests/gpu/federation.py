"""A federation whose programs compute on GPUs: emulated ones, or this machine's if REAL_GPU is cuda or mps."""

import json
import os
import sys

import pytest
import torch

from tests.federation.federation import Federation
from tests.federation.program import MAIN, SRC, Forked, Spawned
from tests.support.waiting import TIMEOUT

__all__ = ["EMULATED", "KINDS", "ON_CUDA", "REAL", "OnGpus", "kinds"]

REAL = os.environ.get("REAL_GPU", "")
KINDS = [REAL] if REAL else ["cuda", "mps"]
EMULATED = pytest.mark.skipif(bool(REAL), reason="needs the emulator")
ON_CUDA = pytest.mark.skipif(REAL == "mps", reason="needs CUDA")


def kinds(*short):
    """Run a test on each kind of GPU; in `make test` only on those named, if any are."""
    marked = [
        pytest.param(kind, marks=pytest.mark.slow(ci=False) if short and kind not in short else ()) for kind in KINDS
    ]
    return pytest.mark.parametrize("kind", marked)


class _Fresh(Spawned):
    """A process that is not forked, because the drivers of GPUs do not survive that."""

    def command(self):
        return [sys.executable, "-m", "tests.gpu.program", *self.argv]


class OnGpus(Federation):
    """As in the README, the validator has the first GPU and the miners have the second, if there is one."""

    def __init__(self, folder, corpus, kind):
        super().__init__(folder, corpus)
        self.kind = kind
        last = torch.cuda.device_count() - 1 if REAL else 1
        self.first, self.second = ("cuda:0", f"cuda:{max(0, last)}") if kind == "cuda" else (kind, kind)

    def start(self, name, argv, **gpu):
        """A command; `gpu` describes its GPU, see program.py. After its end, `.report()` returns what was counted."""
        file = self.folder / f"report-{len(self._programs)}.json"
        environment = {"GPU": json.dumps({"kind": self.kind, "real": bool(REAL), "report": str(file), **gpu})}
        if REAL:
            search_path = filter(None, [str(SRC), str(SRC.parent), os.environ.get("PYTHONPATH")])
            paths = {"HOME": str(self.folder), "PYTHONPATH": os.pathsep.join(search_path)}
            how = {"kind": _Fresh, "program": MAIN, "environment": os.environ | paths | environment}
        else:
            how = {"kind": Forked, "program": "tests.gpu.program:main", "environment": environment}
        started = super().start(name, argv, **how)
        started.report = lambda: json.loads(file.read_text())
        return started

    def miner(self, name="M1", *flags, **gpu):
        """A miner on the second GPU, in the precision that it chooses itself."""
        return super().miner(name, "--device", self.second, "--gradient.precision", "auto", *flags, **gpu)

    def validator(self, axons, *flags, **how):
        """A validator on the first GPU. It evaluates and saves only at the end."""
        rarely = ("--run.eval_every", 1000, "--checkpoint.every", 1000)
        return super().validator(axons, "--device", self.first, *rarely, *flags, **how)

    def train(self, miners, *flags, rounds, run="run"):
        """Train until round `rounds`, and check that every contribution was admitted. Returns the validator."""
        validator = self.validator(miners, *flags, rounds=rounds, run=run)
        validator.ended(0, 600 if REAL else TIMEOUT)
        statuses = [[miner["status"] for miner in row["miners"]] for row in self.rows(run)]
        assert statuses == [["admitted"] * len(miners)] * rounds, validator.told()
        return validator

    def command(self, *argv, **gpu):
        """Run a command that must end with 0; returns what it printed."""
        program = self.start(argv[0], argv, **gpu)
        assert program.exit_code(600 if REAL else TIMEOUT) == 0, program.told()
        return program.out
