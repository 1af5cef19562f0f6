"""Seeded runs with the defaults, attackers and emulated links keep their recorded plans, weights and pay.

Sparse codecs and audits turn a difference in the last bit into other choices. So the runs are compared to the last bit
if this machine rounds as the recording one did, and otherwise in what rounding cannot change.
"""

import json
import os
from pathlib import Path

import msgspec
import pytest
import torch

import fedgpt2
from fedgpt2.model.hardware import native_precision

GOLDEN = Path(__file__).parents[1] / "golden"
HOME_LINK = {"speed": 100.0, "down": 2.0, "up": 0.5, "delay": 40.0, "pause": 0.2}
RUNS = {
    "home-links": {"miners": 8, "byzantine": 2, "attack": "sign_flip", "rounds": 8, "emulate": HOME_LINK},
    "ahead": {"miners": 2, "rounds": 4, "emulate": HOME_LINK, "round": {"ahead": 0.5}, "optimizer": {"batch": 512}},
    "backdoor": {"miners": 5, "byzantine": 1, "attack": "backdoor", "rounds": 5},
    "faults": {"miners": 5, "byzantine": 1, "attack": "nan", "rounds": 6, "ranking": {"rule": "contribution"}},
    "local-steps": {"miners": 4, "byzantine": 1, "attack": "alie", "rounds": 3, "optimizer": {"local_steps": 2}},
    "streaming": {
        "miners": 2,
        "rounds": 9,
        "model": {"preset": "1x2x16x16x257"},
        "emulate": {**HOME_LINK, "speed": 200.0, "down": 0.5, "up": 0.1, "speeds": ("1", "2")},
        "round": {"streaming": "on", "min_miners": 2},
        "optimizer": {"batch": 192, "lr": 0.01},
    },
}
# the others have the order of the data schemes before 4, which stored runs must keep
RUNS |= {"epochs-streaming": RUNS["streaming"], "epochs-faults": RUNS["faults"] | {"model": RUNS["streaming"]["model"]}}
OF_A_ROUND = ("round", "model", "applied", "reason", "train_loss", "val_loss", "lr", "rule", "f", "tokens", "plan")
OF_A_MINER = ("slot", "status", "reason", "tokens", "bytes_up", "weight", "pay")


class Trajectory(fedgpt2.Observer):
    def __init__(self):
        self.rounds = []

    def round_done(self, record):
        whole = msgspec.to_builtins(record)
        miners = [[miner[key] for key in OF_A_MINER] for miner in whole["miners"]]
        self.rounds.append({key: whole[key] for key in OF_A_ROUND} | {"miners": miners})


def arithmetic():
    """Return what tells how this machine rounds: the precision of audits, and checksums of some of torch's kernels."""
    values = torch.randn(64, 64, generator=torch.Generator().manual_seed(0))
    square = values @ values.T
    rounded = (values.bfloat16() @ values.bfloat16()).float()
    results = [square, rounded, values.softmax(-1), values.tanh(), torch.linalg.eigvalsh(square)]
    return [native_precision(torch.device("cpu")), *(int(each.view(torch.int32).sum()) for each in results)]


def coarse(rounds):
    """Return what does not depend on rounding: the rule, and who was asked and admitted."""
    return [(each["rule"], each["f"], [miner[:3] for miner in each["miners"]]) for each in rounds]


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.long) if name in ("home-links", "local-steps", "ahead") else name
        for name in RUNS
    ],
)
def test_a_run_keeps_its_trajectory(name, words, short_samples, request):
    if not name.startswith("epochs"):
        request.getfixturevalue("by_slots")
    seen, file = Trajectory(), GOLDEN / f"trajectory-{name}.json"
    usual = {
        "model": {"preset": "2x2x16x32"},
        "data": {"source": f"text:{words}", "cache": str(words.parent), "max_slots": 8, "max_pages": 1},
        "gradient": {"precision": "fp32"},
        "run": {"threads": 1, "eval_windows": 4},
    }
    fedgpt2.run_simulation(observer=seen, **usual | RUNS[name])
    found = json.loads(json.dumps({"arithmetic": arithmetic(), "rounds": seen.rounds}))
    if os.environ.get("FEDGPT2_WRITE_GOLDEN") == "1":
        rounds = ",\n".join(map(json.dumps, found["rounds"]))
        file.write_text(f'{{"arithmetic": {json.dumps(found["arithmetic"])}, "rounds": [\n{rounds}\n]}}\n')
    recorded = json.loads(file.read_text())

    assert coarse(found["rounds"]) == coarse(recorded["rounds"])
    assert found["rounds"][0]["plan"] == recorded["rounds"][0]["plan"]
    losses = [[each["train_loss"] for each in run["rounds"][:3]] for run in (found, recorded)]
    assert losses[0] == pytest.approx(losses[1], abs=0.2)
    if found["arithmetic"] == recorded["arithmetic"]:
        assert found["rounds"] == recorded["rounds"]
