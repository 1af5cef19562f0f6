"""The board for Grafana in docs/ asks only for metrics that exist."""

import json
import re
from pathlib import Path

from prometheus_client import generate_latest

from fedgpt2.miner.metrics import MinerMetrics
from fedgpt2.reporting.dashboard.history import History
from fedgpt2.reporting.dashboard.prometheus import exposition
from tests.support.records import miner_record, round_record

BOARD = Path(__file__).parents[3] / "docs" / "grafana.json"


def test_it_names_metrics_of_validator_and_miner():
    history = History()
    history.add(round_record(1, [miner_record("a", rating=25.0, pay=1.0)], val_loss=9.0))
    text = (exposition(history) + generate_latest(MinerMetrics().registry)).decode()
    known = {line.split()[2] for line in text.splitlines() if line.startswith("# TYPE ")}
    panels = [panel for panel in json.loads(BOARD.read_text())["panels"] if panel["type"] != "row"]
    named = {name for panel in panels for each in panel["targets"] for name in re.findall(r"fedgpt2_\w+", each["expr"])}
    assert len(named) > 8
    assert named <= known
