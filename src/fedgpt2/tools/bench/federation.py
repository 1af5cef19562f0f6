"""Run real miners and validators on this machine, for measurements."""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fedgpt2.errors import SetupError
from fedgpt2.system.launch.local_miners import LOCAL, free_ports, start_miner
from fedgpt2.system.launch.process_group import ProcessGroup
from fedgpt2.tools.bench.worker import memory

__all__ = ["Federation", "ValidatorRun", "federation"]

_POLL_SECONDS = 0.05  # between reads of a validator's memory
_CLOSING_SECONDS = 30.0  # time for an interrupted validator to write its last checkpoint

Round = dict[str, Any]  # a line of rounds.jsonl


@dataclass(frozen=True)
class ValidatorRun:
    """The records of all rounds in a run directory, and the peak memory (MB) of the validator that ran there last."""

    rounds: list[Round]
    peak_mb: float


@dataclass(frozen=True)
class Federation:
    """Running miners, which listen on `ports`. `folder` holds wallets/, miners/ (their receipts), logs/ and runs/."""

    folder: Path
    processes: ProcessGroup
    ports: tuple[int, ...]

    def train(self, run: str, *flags: str, miners: int = 0, seconds: float = 0.0, limit: float = 600.0) -> ValidatorRun:
        """Run a validator in the run directory `run`, with the first `miners` miners (0: all), until it ends.

        `seconds`: interrupt the validator after this time, if not 0. Raises SetupError if the validator fails, or
        still runs 30 seconds after the interrupt; without `seconds`, if it still runs after `limit` seconds.
        """
        ports = self.ports[: miners or None]
        crowd = ("--axons", *map(str, ports), "--round.min_miners", str(len(ports)))
        wallet = ("--wallet.path", str(self.folder / "wallets"), "--wallet.name", "validator")
        where = (*wallet, "--run.dir", str(self.run(run)), "--log.format", "lines")
        self.processes.start("validator", "fedgpt2", ("validator", *LOCAL, *where, *crowd, *flags))
        began, asked, peak = time.monotonic(), False, 0.0
        while (code := self.processes.wait("validator", _POLL_SECONDS)) is None:
            peak = max(peak, memory(self.processes.pid("validator"))["peak_mb"])
            spent = time.monotonic() - began
            if seconds and spent > seconds and not asked:
                self.processes.interrupt("validator")
                asked = True
            if spent > (seconds + _CLOSING_SECONDS if seconds else limit):
                raise SetupError(f"the validator did not end in time; its logs: {self.processes.log('validator')}")
        if code:
            raise SetupError(f"the validator ended: {self.processes.last_error('validator')}")
        lines = (self.run(run) / "rounds.jsonl").read_text().splitlines()
        return ValidatorRun([json.loads(line) for line in lines], peak)

    def miner_peak_mb(self) -> float:
        """Return the largest peak of resident memory of any miner, in MB of 10^6 bytes."""
        pids = [self.processes.pid(f"miner-{number}") for number in range(1, len(self.ports) + 1)]
        return max(memory(pid)["peak_mb"] for pid in pids)

    def run(self, name: str) -> Path:
        """Return the path of the run directory `name`."""
        return self.folder / "runs" / name


@contextmanager
def federation(folder: Path, miners: int, *flags: str) -> Iterator[Federation]:
    """Start `miners` miners with `flags`, on free ports; all processes are stopped at the end of the `with` block."""
    ports = free_ports(miners)
    with ProcessGroup(folder / "logs") as processes:
        for number, port in enumerate(ports, 1):
            start_miner(processes, folder, number, port, *flags)
        yield Federation(folder, processes, ports)
