"""A free port is bound only some time after it was chosen, so two workers must not choose from the same ones."""

import os

from fedgpt2.system import free_ports


def use_own_ports():
    """Let `free_ports` choose from this worker's share of its range."""
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    n_workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    free_ports._PORTS = free_ports._PORTS[worker::n_workers]
