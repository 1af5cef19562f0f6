"""The programs of the Python interface: how they fail, stop and go on."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

import fedgpt2
from fedgpt2.errors import PortInUseError, SetupError
from tests.support.waiting import TIMEOUT

SOURCE = str(Path(fedgpt2.__file__).parents[1])


@pytest.fixture
def small(tmp_path):
    return {
        "device": "cpu",
        "model": {"preset": "tiny"},
        "data": {"source": "sample", "cache": tmp_path / "cache"},
        "run": {"dir": tmp_path / "run", "threads": 1},
        "observer": fedgpt2.Observer(),
    }


@pytest.mark.slow
async def test_a_simulation_runs_inside_an_event_loop_and_can_be_opened(small):
    assert asyncio.get_running_loop()
    small["data"] |= {"seq_len": 16, "windows": 2}
    result = fedgpt2.run_simulation(miners=4, byzantine=1, attack="sign_flip", rounds=2, **small)
    run = fedgpt2.open_run(small["run"]["dir"])
    assert list(run.val_loss().values()) == result.val_loss
    assert {line.hotkey: line.rating for line in run.ranking()} == {each.hotkey: each.rating for each in result.miners}
    assert sum(miner.hostile for miner in result.miners) == 1


def test_a_miner_that_cannot_start_raises_the_reason(small, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(PortInUseError):
        fedgpt2.start_miner(axon={"port": taken.getsockname()[1]}, wallet={"path": tmp_path}, **small)


def test_a_stopped_miner_frees_its_port_and_hotkey(small, tmp_path):
    port = 0
    for _ in range(2):
        with fedgpt2.start_miner(axon={"port": port}, wallet={"path": tmp_path}, **small) as miner:
            port = int(miner.address.rpartition(":")[2])
            socket.create_connection(("127.0.0.1", port)).close()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port))


@pytest.mark.slow(ci=False)
@pytest.mark.federation
def test_the_error_of_a_local_miner_ends_the_training(small, tmp_path):
    before = psutil.Process().children()
    broken = {"strategy": "plugin", "plugin": "nowhere:gradient"}
    with pytest.raises(SetupError, match="nowhere"):
        fedgpt2.train(gradient=broken, wallet={"path": tmp_path}, dashboard={"port": 0}, validator={"port": 0}, **small)
    assert set(psutil.Process().children()) <= set(before)


TRAINING = """
import fedgpt2
try:
    fedgpt2.train(device="cpu", model={"preset": "tiny"}, data={"source": "sample"}, log={"format": "json"})
except KeyboardInterrupt:
    print("interrupted", max(fedgpt2.open_run("runs").checkpoints))
"""


@pytest.mark.slow(ci=False)
@pytest.mark.federation
def test_ctrl_c_ends_the_training_and_the_command_resumes_it(tmp_path):
    environment = os.environ | {"HOME": str(tmp_path), "PYTHONPATH": SOURCE, "FEDGPT2_DASHBOARD__PORT": "0"}
    environment["FEDGPT2_VALIDATOR__HOST"] = "127.0.0.1"  # `train` would listen for other machines
    how = {"cwd": tmp_path, "env": environment, "text": True, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-u", "-c", TRAINING], **how) as script:
        next(line for line in script.stdout if "train_loss" in line)
        children = psutil.Process(script.pid).children()
        script.send_signal(signal.SIGINT)
        word, saved = script.communicate(timeout=TIMEOUT)[0].splitlines()[-1].split()
    assert (word, script.returncode) == ("interrupted", 0)
    assert not children
    command = [sys.executable, "-m", "fedgpt2", "train", "--device", "cpu", "--rounds", str(int(saved) + 2)]
    subprocess.run(command, check=True, **how)
    records = list(fedgpt2.open_run(tmp_path / "runs" / "default").records())
    assert len(records) == int(saved) + 2
    assert len({(miner.hotkey, miner.axon) for record in records for miner in record.miners}) == 1
