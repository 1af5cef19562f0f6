"""Run Flower's deployment runtime: a SuperLink at the host, and a SuperNode at each site.

As ours, its connections are encrypted, and only known sites may join.
"""

import os
import shutil
from pathlib import Path

from benchmarks import ROOT
from benchmarks.sites import SitesError
from benchmarks.sites.dp_fedavg import noise_multiplier
from benchmarks.sites.machines import Command, Group, Machine
from benchmarks.sites.runs import Run

VERSION = "1.42.0"
_PORT = 8000
_CERTIFICATE = "cert.pem"
_CONNECTION = "host"


class Flower:
    """Starts the commands of a Flower that is installed in the folder `packages`."""

    def __init__(self, group: Group, packages: Path) -> None:
        self.group = group
        self.host = group.machines[0]
        self.address = f"{self.host.network.host}:{_PORT}"
        self._variables = {
            "PATH": os.pathsep.join([str(packages / "bin"), os.environ["PATH"]]),
            "PYTHONPATH": os.pathsep.join([str(packages), str(ROOT)]),
            "FLWR_TELEMETRY_ENABLED": "0",
            "FLWR_DISABLE_UPDATE_CHECK": "1",
            "FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION": "1",
        }

    def start(self, machine: Machine, line: str, *further: str) -> Command:
        """Start the command with the words of `line`, and `further` ones, which may have spaces."""
        return self.group.start(machine, [*line.split(), *further], self._variables)

    def complete(self, machine: Machine, line: str, *further: str) -> Command:
        """Run such a command to its end. Raises SitesError."""
        command = self.start(machine, line, *further)
        self.group.wait(command.has_ended)
        return command


def run_flower(run: Run, group: Group, packages: Path, recipe: str) -> Path:
    """Set Flower up, train, and return the folder with the adapter. Raises SitesError."""
    flower = Flower(group, packages)
    _start_link(flower)
    for machine, table in zip(group.machines, run.tables, strict=True):
        _start_node(flower, machine, machine.home / f"{table}.csv")
    export = flower.host.home / "export"
    settings = f'recipe="{recipe}" seed={run.seed} export="{export}"'
    app = Path(__file__).with_name("flower")
    if run.epsilon != "off":
        app, settings = app.with_name("flower_opacus"), f"{settings} noise={noise_multiplier(float(run.epsilon))}"
    command = flower.complete(flower.host, "flwr run --stream", str(app), _CONNECTION, "--run-config", settings)
    if not export.exists():
        raise SitesError(f"Flower has saved no adapter: see {command.log}")
    return export


def _start_link(flower: Flower) -> None:
    host = flower.host
    ip = host.network.host
    request = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=host -keyout cert.key"
    flower.complete(host, f"{request} -out {_CERTIFICATE} -addext subjectAltName=IP:{ip},IP:127.0.0.1")
    encryption = f"--ssl-certfile {_CERTIFICATE} --ssl-keyfile cert.key --ssl-ca-certfile {_CERTIFICATE}"
    link = flower.start(host, f"flower-superlink --host {ip} --port {_PORT} {encryption} --enable-supernode-auth")
    settings = host.home / ".flwr" / "config.toml"
    settings.parent.mkdir(exist_ok=True)
    certificate = host.home / _CERTIFICATE
    settings.write_text(
        f'[superlink.{_CONNECTION}]\naddress = "{flower.address}"\nroot-certificates = "{certificate}"\n'
    )
    flower.group.wait(lambda: "Uvicorn running" in link.log.read_text())


def _start_node(flower: Flower, machine: Machine, data: Path) -> None:
    flower.complete(machine, "ssh-keygen -t ecdsa -b 384 -f node -N", "")
    flower.complete(flower.host, "flwr supernode register", str(machine.home / "node.pub"), _CONNECTION)
    shutil.copy(flower.host.home / _CERTIFICATE, machine.home / "host.pem")
    line = f"flower-supernode --superlink {flower.address} --root-certificates host.pem"
    flower.start(machine, f"{line} --auth-supernode-private-key node --node-config", f'data="{data}"')
