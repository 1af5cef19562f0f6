"""Debian's Prometheus collects the metrics of a validator and of a miner."""

import json
import subprocess
import sys
import time
import urllib.parse
import urllib.request
from contextlib import ExitStack

import pytest

SCRAPE = """
global: {{scrape_interval: 1s}}
scrape_configs:
  - job_name: validator
    static_configs: [{{targets: ["127.0.0.1:{}"]}}]
  - job_name: miner
    static_configs: [{{targets: ["127.0.0.1:{}"]}}]
"""


@pytest.fixture
def ports(unused_tcp_port_factory):
    """Ports of the axon, the miner's metrics, the live page, and Prometheus."""
    return [unused_tcp_port_factory() for _ in range(4)]


@pytest.fixture
def prometheus(tmp_path, ports):
    """A run with one miner, and Prometheus."""
    axon, metrics, page, own = map(str, ports)
    (tmp_path / "prometheus.yml").write_text(SCRAPE.format(page, metrics))
    common = f"--device cpu --data.source sample --run.threads 1 --wallet.path {tmp_path}/wallets"
    fedgpt2 = f"{sys.executable} -m fedgpt2"
    commands = (
        f"{fedgpt2} miner {common} --run.dir {tmp_path}/miner --axon.port {axon} --metrics.port {metrics}",
        f"{fedgpt2} validator {common} --run.dir {tmp_path}/run --axons {axon} --dashboard.port {page} "
        "--model.preset tiny --run.eval_every 2",
        f"prometheus --config.file {tmp_path}/prometheus.yml --storage.tsdb.path {tmp_path}/data "
        f"--web.listen-address 127.0.0.1:{own}",
    )
    with ExitStack() as stack:
        for command in commands:
            process = stack.enter_context(subprocess.Popen(command.split(), stdout=subprocess.DEVNULL, cwd=tmp_path))
            stack.callback(process.terminate)
        yield


def wait_for(port, expression):
    """Ask Prometheus until the expression has a value."""
    query = urllib.parse.urlencode({"query": expression})
    end = time.monotonic() + 120
    while time.monotonic() < end:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/api/v1/query?{query}") as answer:
                if result := json.load(answer)["data"]["result"]:
                    return float(result[0]["value"][1])
        except OSError:
            pass  # it has not started yet
        time.sleep(0.5)
    raise AssertionError(f"no value of {expression}")


@pytest.mark.usefixtures("prometheus")
def test_both_roles_are_collected(ports):
    assert wait_for(ports[3], "fedgpt2_held_out_loss") > 0
    assert wait_for(ports[3], 'fedgpt2_rounds_total{step="taken"} >= 3') >= 3
    assert wait_for(ports[3], 'fedgpt2_miner_receipts_total{status="admitted"} >= 2') >= 2
    assert wait_for(ports[3], 'sum(up{job=~"validator|miner"})') == 2
    for port in ports[1:3]:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as answer:
            checked = subprocess.run(
                ["promtool", "check", "metrics"], input=answer.read(), capture_output=True, check=True
            )
        assert checked.stdout + checked.stderr == b""
