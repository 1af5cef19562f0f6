"""Gradients and updates in four bits: real processes, and one of each killed between the rounds."""

import json

import pytest

WEIGHTS = 4 * 811_712  # bytes
LOSSY = ("--codec.profile", "lan", "--aggregation.gate", "false", "--run.seed", 91)


def models(federation, run):
    return [row["model"] for row in federation.rows(run)]


def keep_key(config):
    """Make a finished run look unfinished; else its next start draws another secret key."""
    facts = json.loads(config.read_text())
    del facts["evaluation_key"]
    config.write_text(json.dumps(facts))


@pytest.mark.slow(ci=False)
def test_neither_kills_nor_overlap_change_a_weight(federation):
    first, second = federation.miner("L1"), federation.miner("L2")
    federation.same_key("steady", "broken")
    federation.validator([first, second], *LOSSY, "--round.overlap", "false", rounds=6, run="steady").ended()
    steady = models(federation, "steady")
    assert len(set(steady)) == 6
    for miner in (miner for row in federation.rows("steady")[1:] for miner in row["miners"]):
        assert max(miner["bytes_up"], miner["bytes_down"]) < WEIGHTS / 6

    federation.validator([first, second], *LOSSY, rounds=2, run="broken").ended()
    keep_key(federation.folder / "broken" / "config.json")
    first.kill()
    second.interrupt()
    first, second = federation.miner("L1", port=first.port), federation.miner("L2", port=second.port)
    validator = federation.validator([first, second], *LOSSY, rounds=0, run="broken")
    validator.wait_for("round 4 ")
    validator.kill()
    federation.validator([first, second], *LOSSY, rounds=6, run="broken").ended()
    assert models(federation, "broken")[:6] == steady
