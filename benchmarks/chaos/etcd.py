"""Start an etcd server on this machine, in which validators hold the leader's lease."""

import shutil
from pathlib import Path

from fedgpt2.errors import SetupError
from fedgpt2.system.launch.process_group import ProcessGroup


def has_etcd() -> bool:
    """Whether the server is installed."""
    return shutil.which("etcd") is not None


def start_etcd(processes: ProcessGroup, folder: Path, ports: tuple[int, ...], *flags: str, scheme: str = "http") -> str:
    """Start a cluster of one member as the child `etcd`, and return its address. Raises SetupError if it is missing.

    `folder`: for its data; `ports`: two free ones, for clients and for other members. It answers after about a second.
    """
    if not has_etcd():
        raise SetupError("the program etcd is missing; on Debian, enter: sudo apt-get install etcd-server")
    clients, members = f"{scheme}://127.0.0.1:{ports[0]}", f"http://127.0.0.1:{ports[1]}"
    command = ["etcd", "--data-dir", str(folder), "--listen-client-urls", clients, "--advertise-client-urls", clients]
    command += ["--listen-peer-urls", members, "--initial-advertise-peer-urls", members]
    processes.start_program("etcd", [*command, "--initial-cluster", f"default={members}", *flags])
    return clients
