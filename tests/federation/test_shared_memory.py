"""Programs on one machine share memory, and train exactly as they do over HTTP."""

import asyncio
import random
import subprocess
import sys
import time
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import pytest

from fedgpt2.network.link.shared_memory.channel import connect
from fedgpt2.protocol.messages import encode
from fedgpt2.protocol.shared_memory import Copied, Hello
from tests.support.waiting import TIMEOUT

from .federation import Federation
from .program import SRC, Spawned, wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="memory is shared only on Linux")

PROGRAM = "tests.federation.shared_program:main"
MODEL = ("--model.preset", "1x1x8x16")
GPU = ("--device", "cuda:0")
HTTP = ("--axons.shared_memory", "false")
ROUNDS = 5


def start_miner(federation, name, fault="", **how):
    return federation.miner(name, program=PROGRAM, environment={"FAULT": fault}, **how)


def start_validator(federation, miners, *flags, fault="", rounds=ROUNDS, **how):
    environment = {"FAULT": fault}
    return federation.validator(miners, *MODEL, *flags, rounds=rounds, program=PROGRAM, environment=environment, **how)


def trajectory(federation, run="run"):
    """The digests of the weights and of the gradients in each round."""
    rows = federation.rows(run)
    assert all(miner["status"] == "admitted" for row in rows for miner in row["miners"])
    return [(row["model"], sorted(miner["digest"] for miner in row["miners"])) for row in rows]


def train(federation, *flags, fault=""):
    """Train with two new miners, the second of which has the `fault`; return them."""
    federation.same_key("run")
    miners = [start_miner(federation, "M1"), start_miner(federation, "M2", fault)]
    start_validator(federation, miners, *GPU, *flags).ended()
    return miners


@pytest.fixture(scope="module")
def over_http(tmp_path_factory, corpus, shared):
    with closing(Federation(tmp_path_factory.mktemp("http"), corpus, shared.wallets)) as federation:
        for miner in train(federation, *HTTP):
            assert len(miner.lines("GET fp32")) == len(miner.lines("PUT fp32")) == ROUNDS
        return trajectory(federation)


@pytest.mark.slow(ci=False)
def test_shared_memory_changes_no_bit(federation, over_http):
    miners = train(federation)
    assert trajectory(federation) == over_http
    assert not any(miner.lines(" fp32") for miner in miners)


@pytest.mark.slow
def test_shared_bytes_that_the_miner_has_not_signed_never_reach_the_model(federation, over_http):
    honest, cheat = train(federation, fault="other_bytes")
    assert trajectory(federation) == over_http
    assert len(cheat.lines("GET fp32")) == ROUNDS
    assert not honest.lines(" fp32")


@pytest.mark.slow(ci=False)
def test_without_segments_each_side_falls_back_to_http_with_one_line(federation):
    miner = start_miner(federation, "M1", "no_memory")
    validator = start_validator(federation, [miner], *GPU, fault="no_memory", rounds=3)
    validator.ended()
    assert len(trajectory(federation)) == len(miner.lines("GET fp32")) == len(miner.lines("PUT fp32")) == 3
    assert len(miner.lines("no shared memory")) == len(validator.lines("no shared memory")) == 1


@pytest.mark.slow
async def test_a_miner_behind_a_tunnel_gets_no_segment_although_its_address_is_loopback(federation):
    miner = start_miner(federation, "M1")

    async def forward(reader, writer):
        with closing(writer), suppress(ConnectionError):
            while data := await reader.read(1 << 20):
                writer.write(data)

    async def tunnel(reader, writer):
        tunnels.append(asyncio.current_task())
        from_miner, to_miner = await asyncio.open_connection("127.0.0.1", miner.port)
        await asyncio.gather(forward(reader, to_miner), forward(from_miner, writer))

    tunnels = []
    async with await asyncio.start_server(tunnel, "127.0.0.1") as server:
        validator = start_validator(federation, [server.sockets[0].getsockname()[1]], rounds=2)
        await asyncio.to_thread(validator.ended)
        await asyncio.gather(*tunnels)
    assert len(trajectory(federation)) == len(miner.lines("GET fp32")) == len(miner.lines("PUT fp32")) == 2
    assert len(validator.lines("no shared memory")) == 1


@pytest.mark.parametrize("first", [Hello({}), Copied("ab" * 32)])
def test_a_miner_hangs_up_on_a_process_that_has_not_signed_its_hello(shared_miners, first):
    miner = shared_miners[0]
    wait_until(lambda: f"{miner.hotkey}/{miner.port}" in Path("/proc/net/unix").read_text(), "socket", [miner])
    with connect(miner.hotkey, miner.port) as connection:
        connection.settimeout(TIMEOUT)
        connection.send(encode(first))
        assert connection.recv(100) == b""
    assert miner.exit_code(0) is None


class WithFullDevShm(Spawned):
    """A process whose own /dev/shm has 4 kB, all in use."""

    PREPARE = 'mount -t tmpfs -o size=4k tmpfs /dev/shm && head -c 4096 /dev/zero > /dev/shm/full && exec "$@"'
    PREFIX = ("unshare", "--mount", "sh", "-c", PREPARE, "sh")

    def command(self):
        code = "import sys, tests.federation.shared_program as p, fedgpt2.system.launch.start_and_exit as e; "
        return [*self.PREFIX, sys.executable, "-c", code + "e.exit_process(p.main(sys.argv[1:]))", *self.argv]


@pytest.mark.slow(ci=False)
def test_a_full_dev_shm_does_no_harm(federation):
    if subprocess.run([*WithFullDevShm.PREFIX, "true"], capture_output=True, check=False).returncode:
        pytest.skip("a mount namespace needs root")
    how = {"kind": WithFullDevShm, "environment": {"PYTHONPATH": f"{SRC}:{SRC.parent}"}}
    miner = federation.miner(**how)
    federation.validator([miner], *MODEL, **how).ended()
    assert len(trajectory(federation)) == 3
    assert not miner.lines(" fp32")


def segments(program):
    """The inodes of the segments that a process has mapped."""
    lines = Path(f"/proc/{program.pid}/maps").read_text().splitlines()
    return {line.split()[4] for line in lines if "memfd:fedgpt2" in line}


@pytest.mark.slow(ci=False)
def test_thirty_kills_lose_no_committed_round_and_leave_no_shared_memory(federation):
    draw = random.Random(1)  # noqa: S311
    files = set(Path("/dev/shm").iterdir())  # noqa: S108
    flags = (*GPU, "--round.min_miners", 2, "--optimizer.horizon", 1000)
    federation.same_key("run", "calm")
    miners = [start_miner(federation, name) for name in ("M0", "M1")]
    lead = partial(start_validator, federation, miners, *flags, rounds=1000)
    validator = lead()
    committed = []
    for kill in range(30):
        goal = len(committed) + 4  # by then the programs share memory again
        wait_until(lambda goal=goal: len(federation.rows()) >= goal, "four further rounds", [validator, *miners])
        assert federation.rows()[: len(committed)] == committed
        # one of the validator and one of each miner; none of a process that was killed
        assert len(set().union(*map(segments, (validator, *miners)))) <= 3
        time.sleep(draw.uniform(0.0, 0.5))
        if kill % 3:
            validator.kill()
            committed = federation.rows()
            validator = lead()
        else:
            miners[kill % 2].kill()
            committed = federation.rows()
            miners[kill % 2] = start_miner(federation, f"M{kill % 2}", port=miners[kill % 2].port)
    wait_until(lambda: len(federation.rows()) > len(committed), "a further round", [validator])
    validator.kill()
    assert federation.rows()[: len(committed)] == committed
    wait_until(lambda: all(len(segments(miner)) == 1 for miner in miners), "release of segments", miners, 20)

    calm = lead(*HTTP, rounds=len(federation.rows()), run="calm")
    assert calm.exit_code(TIMEOUT) == 0, calm.told()
    assert all("bf16 is too coarse" in line for line in calm.err.splitlines())  # true of this model, once trained
    assert trajectory(federation) == trajectory(federation, "calm")
    federation.close()
    assert set(Path("/dev/shm").iterdir()) <= files  # noqa: S108
