"""A miner with two processes, started by torchrun. When one of them is killed, only one round is lost."""

import signal
import socket
import sys
from pathlib import Path

import psutil
import pytest
from tests.federation.federation import Federation, Gate, free_port, write_corpus
from tests.federation.program import Spawned, start_server, wait_until


class Torchrun(Spawned):
    """A miner with two processes."""

    def command(self):
        """The command line."""
        torchrun = ["-m", "torch.distributed.run", "--nproc-per-node", "2", "--max-restarts", "3"]
        return [sys.executable, *torchrun, Path(__file__).with_name("restarted_miner.py"), *self.argv[1:]]

    def process(self, rank):
        """The process with this rank."""
        children = psutil.Process(self.pid).children()
        return next(child for child in children if child.environ().get("RANK") == str(rank))

    def kill(self):
        """End torchrun by a signal on which it also ends its processes."""
        self.signal(signal.SIGTERM)
        return self.exit_code(60)


@pytest.fixture
def federation(tmp_path):
    start_server()
    own = Federation(tmp_path, write_corpus(tmp_path / "corpus.txt"))
    yield own
    own.close()


def test_a_killed_process_costs_one_round(federation, tmp_path):
    gates, resume = [Gate(tmp_path / name) for name in ("one", "two")], tmp_path / "resume"
    single = federation.gated_miner(gates[0])
    environment = {"RESUME": str(resume), "OMP_NUM_THREADS": "1"}
    pair = federation.gated_miner(gates[1], "T1", port=free_port(), kind=Torchrun, environment=environment)
    assert pair.lines("each gradient is computed by 2 processes")
    validator = federation.validator([single, pair], "--round.deadline", 100, "--round.min_miners", 2, rounds=2)
    gates[1].wait_for_call(2, validator, pair)  # both processes compute

    pair.process(rank=1).kill()
    validator.wait_for(f"{pair.port}: unreachable")
    gates[0].open()
    wait_until(federation.rows, "round 1", [validator])  # a miner that is back earlier gets the same order again
    gates[1].open()
    resume.touch()
    pair.wait_for("listening on", times=2)
    validator.ended()
    lost, next_round = ([m for m in row["miners"] if m["hotkey"] == pair.hotkey] for row in federation.rows())
    assert [(m["status"], m["reason"], m["fault"]) for m in lost] == [("failed", "unreachable", "NETWORK")]
    assert [m["status"] for m in next_round] == ["admitted"]
    pair.kill()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", pair.port))
