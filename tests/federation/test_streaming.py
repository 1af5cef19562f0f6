"""Streaming local steps with real processes."""

from itertools import pairwise
from statistics import median

PLANNED = ("--data.windows", "auto", "--optimizer.batch", 128, "--run.eval_every", 100, "--ranking.tokens", "auto")
# A run may have only one checked round. At the fixture's rate, six local steps move so small a model too far for it.
RATE = ("--optimizer.lr", 0.005)
STREAMING = (*PLANNED, *RATE, "--round.streaming", "on", "--model.preset", "1x1x8x16")
WEIGHTS = 4 * 403_072  # bytes


def test_miners_exchange_fragments_and_neither_restart_stops_the_run(federation):
    first, second = federation.miner("T1"), federation.miner("T2")
    validator = federation.validator([first, second], *STREAMING, rounds=0)
    validator.wait_for("round 6 ")
    second.kill()
    second = federation.miner("T2", port=second.port)
    second.wait_for("admitted")
    validator.kill()
    done = len(federation.rows())
    federation.validator([first, second], *STREAMING, rounds=done + 4).ended()

    rows = federation.rows()
    assert all(after["parent"] == before["model"] for before, after in pairwise(rows))
    assert all("streaming" in row["plan"] for row in rows[1:])
    assert rows[-1]["val_loss"] < rows[0]["initial_val_loss"]
    for before, row in pairwise(rows[1:6]):
        for miner in (each for each in row["miners"] if each["status"] == "admitted"):
            assert miner["tokens"] <= before["plan"]["streaming"]["next_tokens"][miner["hotkey"]]
            assert max(miner["bytes_up"], miner["bytes_down"]) < WEIGHTS / 10
    checks = [check for row in rows[1:] for check in row["evidence"].get("checks", ())]
    assert checks
    assert median(check["cosine"] for check in checks) > 0.5  # other text has 0
