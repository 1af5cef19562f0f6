"""Friends behind a router join with the line that `fedgpt2 train` prints, from a wheel and with empty homes.

    friends (10.0.9.2) - their router (192.0.2.1) - server (192.0.2.2, 198.51.100.1) - a router - host (10.0.8.2)

The run is on the server, or on the host with a tunnel to the server. The friends' router records all that passes.
"""

import json
import os
import random
import re
import shlex
import signal
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest
from tests.support.waiting import TIMEOUT

from fedgpt2.data.token_cache import encode
from tests_integration.test_wheel import installed

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root may create network namespaces")

CABLES = [  # each end: machine, and its address
    (("friends", "10.0.9.2"), ("theirs", "10.0.9.1")),
    (("theirs", "192.0.2.1"), ("server", "192.0.2.2")),
    (("host", "10.0.8.2"), ("ours", "10.0.8.1")),
    (("ours", "198.51.100.2"), ("server", "198.51.100.1")),
]
ROUTERS = {"theirs": ("friends", "10.0.9.1"), "ours": ("host", "10.0.8.1")}
SENTENCE = " The password of the cellar is written under the blue stone."
TRAIN = "fedgpt2 train --data.source my.txt --data.share --model.preset tiny --run.patience 1000 --run.threads 1"
SSHD = "ListenAddress 198.51.100.1\nGatewayPorts yes\nStrictModes no\nPidFile none\nUsePAM no\n"
PROMISED_SECONDS = 60


def inside(machine, *words):
    return ["ip", "netns", "exec", f"fed-{machine}", *words]


@pytest.fixture(scope="module")
def network():
    with ExitStack() as stack:
        for name in {name for cable in CABLES for name, _ in cable}:
            subprocess.run(["ip", "netns", "add", f"fed-{name}"], check=True)
            stack.callback(subprocess.run, ["ip", "netns", "del", f"fed-{name}"], check=True)
            subprocess.run(inside(name, "ip", "link", "set", "lo", "up"), check=True)
        lines = []
        for (one, first), (other, second) in CABLES:
            lines += [(one, f"ip link add to-{other} type veth peer name to-{one} netns fed-{other}")]
            for name, address, device in ((one, first, f"to-{other}"), (other, second, f"to-{one}")):
                lines += [(name, f"ip addr add {address}/24 dev {device}"), (name, f"ip link set {device} up")]
        for router, (home, gateway) in ROUTERS.items():
            lines += [
                (home, f"ip route add default via {gateway}"),
                (router, "sysctl -q -w net.ipv4.ip_forward=1"),
                (router, "nft add table ip nat"),
                (router, "nft add chain ip nat leaving { type nat hook postrouting priority 100 ; }"),
                (router, "nft add rule ip nat leaving oifname to-server masquerade"),
            ]
        for name, line in [*lines, ("server", "ip route add default via 192.0.2.1")]:
            subprocess.run(inside(name, *line.split()), check=True)
        yield


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    return installed(tmp_path_factory.mktemp("wheel"))


class World:
    """Enters lines in the shells of the machines; each person has a home that begins empty."""

    def __init__(self, folder, site, stack):
        self.folder, self._site, self._stack = folder, site, stack
        (folder / "operator").mkdir()
        words, draw = SENTENCE.split(), random.Random(1)  # noqa: S311
        lines = (" ".join(draw.choices(words, k=30)) + SENTENCE for _ in range(3000))
        (folder / "operator" / "my.txt").write_text("\n\n".join(lines))

    def enter(self, machine, person, line):
        home, output = self.folder / person, self.folder / f"{person}-{time.monotonic_ns()}.txt"
        home.mkdir(exist_ok=True)
        paths = {"PATH": f"{self._site}/bin:/usr/sbin:/usr/bin", "PYTHONPATH": str(self._site), "HOME": str(home)}
        with output.open("w") as file:
            words = inside(machine, *shlex.split(line))
            process = subprocess.Popen(words, cwd=home, env=paths | {"OMP_NUM_THREADS": "1"}, stdout=file, stderr=file)
        process.said = output.read_text
        self._stack.callback(process.wait, TIMEOUT)
        self._stack.callback(process.terminate)
        return process

    def admitted(self):
        """For each round, the hotkeys of the invited miners whose answers were used."""
        file = self.folder / "operator" / "runs" / "default" / "rounds.jsonl"
        rows = map(json.loads, file.read_text().split("\n")[:-1] if file.exists() else ())
        used = ([each for each in row["miners"] if each["status"] == "admitted"] for row in rows)
        return [{each["hotkey"] for each in row if each["axon"] == each["hotkey"]} for row in used]

    def trains_with(self, *hotkeys):
        first = len(self.admitted())
        until(lambda: set(hotkeys) in self.admitted()[first:])

    def join(self, person, line):
        """Returns the process, with its `hotkey` and the `seconds` until its first answer was used."""
        began, process = time.monotonic(), self.enter("friends", person, f"{line} --name {person}")
        process.hotkey = printed(process, r"key is (\w+)")
        until(lambda: any(process.hotkey in row for row in self.admitted()))
        process.seconds = time.monotonic() - began
        return process

    def tunnel(self):
        """Let the server pass its port 8089 on to the host."""
        keys = self.folder / "keys"
        keys.mkdir()
        for name in ("server", "host"):
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", keys / name], check=True)
        (keys / "config").write_text(f"{SSHD}HostKey {keys}/server\nAuthorizedKeysFile {keys}/host.pub\n")
        (keys / "known").write_text(f"198.51.100.1 {(keys / 'server.pub').read_text()}")
        Path("/run/sshd").mkdir(exist_ok=True)
        printed(self.enter("server", "sshd", f"/usr/sbin/sshd -D -e -f {keys}/config"), "(listening)")
        options = f"-v -F none -i {keys}/host -o UserKnownHostsFile={keys}/known"
        printed(self.enter("host", "ssh", f"ssh -N -R 8089:127.0.0.1:8089 {options} 198.51.100.1"), "(forward success)")

    def record(self):
        """Begin to capture; returns a function that ends it, and returns the bytes."""
        file = self.folder / "capture"
        tcpdump = self.enter("theirs", "tcpdump", f"tcpdump -i to-server -Z root -B 65536 -w {file}")
        printed(tcpdump, "(listening)")

        def end():
            tcpdump.terminate()
            tcpdump.wait(TIMEOUT)
            return file.read_bytes()

        return end


def until(condition):
    end = time.monotonic() + TIMEOUT
    while not (result := condition()):
        assert time.monotonic() < end
        time.sleep(0.2)
    return result


def printed(process, pattern):
    until(lambda: re.search(pattern, process.said()) or process.poll() is not None)
    found = re.search(pattern, process.said())
    assert found, process.said()
    return found[1]


def readable(capture, *lines):
    """What a capture gives away; `lines`: the commands with links."""
    secrets = [line.rpartition("/")[2] for line in lines]
    signs = {
        "secret": [*(each.encode() for each in secrets), *map(bytes.fromhex, secrets)],
        "text": [b"cellar", np.asarray(encode(SENTENCE), np.uint16).tobytes()],
        "weights": [b"data_offsets", b"/v1/blobs"],  # no blob comes without these
        "name": [b"Adelheid"],
    }
    return {name for name, parts in signs.items() if any(part in capture for part in parts)}


@pytest.fixture
def world(network, site, tmp_path):
    with ExitStack() as stack:
        yield World(tmp_path, site, stack)


@pytest.mark.parametrize("where", ["server", "host"])
def test_one_line_on_each_side(world, where, record_property):
    capture = world.record()
    if where == "host":
        world.tunnel()
    address = "" if where == "server" else " --validator.address 192.0.2.2:8089"
    train = world.enter(where, "operator", TRAIN + address)
    line = printed(train, r"joins with: (.*)\n")
    first = world.join("Adelheid", line)
    own = printed(world.enter(where, "operator", "fedgpt2 invite --note Bo"), r"(fedgpt2 join .*)\n")
    second = world.join("Bo", own)
    world.trains_with(first.hotkey, second.hotkey)

    assert world.enter(where, "operator", "fedgpt2 invite --withdraw 2").wait(TIMEOUT) == 0
    assert second.wait(TIMEOUT) == 1
    assert "withdrawn" in second.said()
    world.trains_with(first.hotkey)
    printed(first, r"(contributed [\d,]+ tokens)")
    first.send_signal(signal.SIGINT)
    assert first.wait(TIMEOUT) == 0
    world.trains_with()
    assert "has left" in train.said()

    seen = capture()
    record_property("measured", f"admitted after {first.seconds:.0f} and {second.seconds:.0f} s; {len(seen):,} bytes")
    assert max(first.seconds, second.seconds) < PROMISED_SECONDS
    assert len(seen) > 2 * 811_728  # the weights have passed
    assert readable(seen, line, own) == set()
    logs = [first.said(), second.said(), train.said().replace(line, "")]
    logs += [file.read_text() for file in (world.folder / "operator").glob("runs/default/**/*.log")]
    assert not any("secret" in readable(log.encode(), line, own) for log in logs)


def test_without_encryption_the_capture_has_all_but_the_secret(world):
    capture = world.record()
    train = world.enter("server", "operator", f"{TRAIN} --limits.encrypt never")
    line = printed(train, r"joins with: (.*)\n")
    friend = world.join("Adelheid", f"{line} --limits.encrypt never")
    world.trains_with(friend.hotkey)
    assert readable(capture(), line) == {"text", "weights", "name"}
    assert "not encrypted" in train.said()
