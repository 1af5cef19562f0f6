"""Seeded runs with the defaults, attackers and emulated links keep their first plan, their rules and their admissions.

Rounding cannot change these, so every CPU compares the same. `tests/references` guards the training itself.
"""

import msgspec
import pytest

import fedgpt2

HOME_LINK = {"speed": 100.0, "down": 2.0, "up": 0.5, "delay": 40.0, "pause": 0.2}
FEW_TOKENS = {"preset": "2x2x16x32x300"}
RUNS = {
    "backdoor": {"miners": 5, "byzantine": 1, "attack": "backdoor", "rounds": 5, "model": FEW_TOKENS},
    "faults": {"miners": 5, "byzantine": 1, "attack": "nan", "rounds": 6, "model": FEW_TOKENS},
    "streaming": {
        "miners": 2,
        "rounds": 9,
        "model": {"preset": "1x2x16x16x257"},
        "emulate": {**HOME_LINK, "speed": 200.0, "down": 0.5, "up": 0.1, "speeds": ("1", "2")},
        "round": {"streaming": "on", "min_miners": 2},
        "optimizer": {"batch": 192, "lr": 0.01},
    },
}
# in the others, miners get their data by slots
RUNS |= {"epochs-streaming": RUNS["streaming"], "epochs-faults": RUNS["faults"] | {"model": RUNS["streaming"]["model"]}}


class Trajectory(fedgpt2.Observer):
    def __init__(self):
        self.first_plan = None
        self.rounds = []

    def round_done(self, record):
        self.first_plan = self.first_plan or msgspec.to_builtins(record.plan)
        miners = " ".join(f"{miner.slot}:{miner.reason or miner.status}" for miner in record.miners)
        self.rounds.append(f"{record.rule} f={record.f} {miners}")


@pytest.mark.slow
@pytest.mark.parametrize("name", RUNS)
def test_a_run_keeps_its_trajectory(name, words, short_samples, golden, request):
    if not name.startswith("epochs"):
        request.getfixturevalue("by_slots")
    seen = Trajectory()
    usual = {
        "model": {"preset": "2x2x16x32"},
        "data": {"source": f"text:{words}", "cache": str(words.parent), "max_slots": 8, "max_pages": 1},
        "gradient": {"precision": "fp32"},
        "run": {"threads": 1, "eval_windows": 4},
    }
    fedgpt2.run_simulation(observer=seen, **usual | RUNS[name])
    golden(f"trajectory-{name}.json", {"first_plan": seen.first_plan, "rounds": seen.rounds})
