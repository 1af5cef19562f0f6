"""A free port is bound only some time after it was chosen, so two workers must not choose from the same ones."""

import os

from fedgpt2.system.launch import local_miners


def use_own_ports():
    """Let `free_ports` choose from this worker's share of its range."""
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    n_workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    local_miners._PORTS = local_miners._PORTS[worker::n_workers]
