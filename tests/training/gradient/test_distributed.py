"""Two processes, started by torchrun, compute the same gradients as one, and fail and stop together."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.waiting import TIMEOUT

HERE = Path(__file__).parent

pytestmark = pytest.mark.slow(ci=False)


@pytest.fixture(scope="module")
def found():
    """What `distributed_program.py` prints."""
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2", HERE / "distributed_program.py"]
    path = os.pathsep.join(map(str, [HERE.parents[2] / "src", HERE.parents[2]]))
    environment = {**os.environ, "PYTHONPATH": path, "OMP_NUM_THREADS": "1"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT)
    assert (done.returncode, done.stderr) == (0, "")
    return json.loads(done.stdout)


@pytest.mark.parametrize("case", ["1", "2", "3", "7", "local steps", "masked", "long sequences"])
def test_two_processes_compute_the_gradient_of_one(found, case):
    """The numbers are those of windows: 1, 3 and 7 cannot be divided equally, and for 1 one process has none."""
    difference = found[case]
    assert difference["cosine"] >= 0.999999
    assert difference["error"] <= 1e-5
    assert difference["loss"] <= 1e-5
    assert difference["tokens"][0] == difference["tokens"][1] > 0


def test_a_failure_of_one_process_is_that_of_the_gradient(found):
    assert found["fails"]["error"] == "compute_failed: MemoryError: no memory left"


def test_a_cancelled_computation_ends_in_all_processes(found, promised):
    """Later gradients, which the other tests compare, show that both go on."""
    assert found["hangs"]["error"] == "cancelled: the gradient was cancelled"
    assert found["hangs"]["seconds"] < promised(5)


def test_the_end_of_a_process_is_noticed_at_once(found, promised):
    assert found["ends"]["error"].startswith("lost another process of this miner (it has ended); torchrun starts all")
    assert found["ends"]["seconds"] < promised(5)


def test_two_processes_write_the_log_of_one(found):
    assert found["log"] <= 1e-4
