"""Two homes and the internet between them, as network namespaces with no route out. Needs root and nftables.

    host - its router [- its carrier] - internet, with the relay - the friend's router - friend

The friend's line has 20 Mbit/s each way, and a round trip of 40 ms. A router is

    normal     it keeps a packet's source port, and lets in only replies,
    symmetric  it takes another port for each peer,
    no_udp     it is normal, but drops UDP, or
    carrier    it is normal, and behind a second normal one.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path

from tests.support.waiting import TIMEOUT

RELAY_HOST = "11.0.0.1"  # these must count as public; they exist only in the namespaces
PUBLIC = {"host": "11.0.0.2", "friend": "11.0.0.3"}
RELAY = f"http://{RELAY_HOST}:3340"
PAIRS = {  # the routers of host and friend, and the path that they allow
    ("normal", "normal"): "direct",
    ("carrier", "normal"): "direct",
    ("normal", "symmetric"): "relayed",
    ("symmetric", "symmetric"): "relayed",
    ("no_udp", "normal"): "relayed",
}
_HOMES = {"host": "192.168.1", "friend": "192.168.2"}
_ROOT = Path(__file__).parents[2]
_ROUTER = """
table ip router {{
  chain input {{ type filter hook input priority 0; iifname wan ct state new drop; }}
  chain forward {{ type filter hook forward priority 0; {udp} ct status dnat accept; iifname wan ct state new drop; }}
  chain inward {{ type nat hook prerouting priority -100; }}
  chain outward {{ type nat hook postrouting priority 100; oifname wan masquerade {ports}; }}
}}
"""
# Every packet that leaves a machine counts once. UPnP, NAT-PMP and PCP have the ports 1900 and 5351.
_COUNTERS = f"""
table ip sent {{
  counter relay {{}}
  counter mapping {{}}
  counter stray {{}}
  chain output {{
    type filter hook output priority 0;
    oifname lo accept
    udp dport {{ 1900, 5351 }} ip daddr {{ 239.255.255.250, 192.168.1.1, 192.168.2.1 }} counter name mapping accept
    ip daddr {RELAY_HOST} counter name relay accept
    ip daddr != {{ {", ".join(PUBLIC.values())}, 192.168.1.0/24, 192.168.2.0/24 }} counter name stray
  }}
}}
"""
_numbers = count()


def why_impossible():
    """Return why this machine cannot build the homes; None if it can."""
    if sys.platform != "linux" or os.geteuid():
        return "only root on Linux may create network namespaces"
    return None if shutil.which("nft") and shutil.which("tc") else "nftables or iproute2 is missing"


class Program:
    """A process in a namespace, whose output goes to a file."""

    def __init__(self, process, log):
        self.process = process
        self._log = log

    @property
    def output(self):
        return self._log.read_text(errors="replace")

    def wait_for(self, pattern, seconds=TIMEOUT, after=0):
        """Return the first match of `pattern` in the output from character `after` on."""
        end = time.monotonic() + seconds
        while True:
            has_ended = self.process.poll() is not None
            if found := re.search(pattern, self.output[after:]):
                return found
            assert not has_ended, self.output
            assert time.monotonic() < end, self.output
            time.sleep(0.2)

    def kill(self):
        self.process.kill()
        self.process.wait()


class Homes:
    """See the module. The names of the machines are host, friend and internet."""

    def __init__(self, folder, stack):
        self.folder = folder
        self._stack = stack
        self._prefix = f"fedgpt2-{os.getpid()}-{next(_numbers)}-"
        self._logs = count()

    def run(self, machine, line, given=None):
        """Run a short command on a machine, and return its output."""
        words = ["ip", "netns", "exec", self._prefix + machine, *line.split()]
        return subprocess.run(words, input=given, text=True, stdout=subprocess.PIPE, check=True).stdout

    def start(self, machine, module, *words, source=_ROOT / "src"):
        """Start a Python module on a machine, in a home folder of its own. `source`: where it finds the package."""
        home = self.folder / machine
        home.mkdir(exist_ok=True)
        environment = {"PATH": os.environ["PATH"], "HOME": str(home), "PYTHONPATH": f"{source}:{_ROOT}"}
        environment |= {"HF_HUB_OFFLINE": "1", "PYTHONUNBUFFERED": "1", "OMP_NUM_THREADS": "1"}
        known = ["tests.internet.known_address", PUBLIC[machine]] if machine in PUBLIC else []
        command = ["ip", "netns", "exec", self._prefix + machine, sys.executable, "-m", *known, module, *words]
        log = home / f"{next(self._logs)}.log"
        with log.open("w") as file:
            process = subprocess.Popen([*map(str, command)], cwd=home, env=environment, stdout=file, stderr=file)
        program = Program(process, log)
        self._stack.callback(program.kill)
        return program

    def start_relay(self):
        relay = self.start("internet", "tests.internet.relay", RELAY_HOST, RELAY.rpartition(":")[2])
        relay.wait_for("Running")
        return relay

    def sent(self, kind):
        """Return how many packets host and friend have sent to the `relay`, for port `mapping`, or `stray` ones."""
        listings = (json.loads(self.run(machine, f"nft --json list counter ip sent {kind}")) for machine in PUBLIC)
        return sum(listing["nftables"][-1]["counter"]["packets"] for listing in listings)

    def forward_port(self, port):
        """Let the host's router forward a TCP port."""
        self.run("host-router", f"nft add rule ip router inward iifname wan tcp dport {port} dnat to 192.168.1.2")

    def move_host(self):
        """Give the host and its router other addresses, as in another network. Its connections end in silence."""
        self.run("host-router", "ip addr flush dev wan")
        self._address("host-router", "wan", "11.0.0.4/24", RELAY_HOST)
        self.run("host", "ip addr flush dev eth")
        self._address("host", "eth", "192.168.1.77/24", "192.168.1.1")

    def build(self, routers):
        self._machine("internet")
        self.run("internet", "ip link add exchange type bridge")
        self._address("internet", "exchange", f"{RELAY_HOST}/24")
        for (machine, network), kind in zip(_HOMES.items(), routers, strict=True):
            self._machine(machine)
            self.run(machine, "nft -f -", _COUNTERS)
            router = self._router(f"{machine}-router", kind, (machine, "eth"), network)
            if kind == "carrier":
                router = self._router(f"{machine}-carrier", "normal", (router, "wan"), "100.64.0")
            self._line(router, machine)
            self._address(router, "wan", f"{PUBLIC[machine]}/24", RELAY_HOST)

    def _machine(self, name):
        subprocess.run(["ip", "netns", "add", self._prefix + name], check=True)
        self._stack.callback(subprocess.run, ["ip", "netns", "del", self._prefix + name], check=True)
        self.run(name, "sysctl -q -e -w net.ipv4.ip_forward=1 net.ipv6.conf.default.disable_ipv6=1")
        self.run(name, "ip link set lo up")

    def _router(self, name, kind, behind, network):
        """Add a router. `behind`: the machine in its `network`, and that one's device."""
        inner, device = behind
        self._machine(name)
        self.run(name, f"ip link add lan type veth peer name {device} netns {self._prefix}{inner}")
        self._address(name, "lan", f"{network}.1/24")
        self._address(inner, device, f"{network}.2/24", f"{network}.1")
        udp = "ip protocol udp drop;" if kind == "no_udp" else ""
        self.run(name, "nft -f -", _ROUTER.format(udp=udp, ports="fully-random" if kind == "symmetric" else ""))
        return name

    def _line(self, router, machine):
        port = f"to-{machine}"
        if machine == "friend":
            self.start("internet", "tests.internet.cable", "wan", port, 20).wait_for("ready")
        else:
            self.run("internet", f"ip link add wan type veth peer name {port}")
        self.run("internet", f"ip link set wan netns {self._prefix}{router}")
        self.run("internet", f"ip link set {port} master exchange up")
        for owner, device in [("internet", port), (router, "wan")] if machine == "friend" else []:
            self.run(owner, f"tc qdisc add dev {device} root tbf rate 20mbit burst 32kb latency 60ms")

    def _address(self, machine, device, address, gateway=None):
        self.run(machine, f"ip addr add {address} dev {device}")
        self.run(machine, f"ip link set {device} up")
        if gateway:
            self.run(machine, f"ip route add default via {gateway}")


@contextmanager
def two_homes(folder, routers=("normal", "normal")):
    """Yield `Homes` with these `routers`, the host's first. Their programs and namespaces end with the context."""
    with ExitStack() as stack:
        homes = Homes(folder, stack)
        homes.build(routers)
        yield homes
