"""Updates of the weights: who receives them, and who the complete weights, also after restarts."""

import pytest

WHOLE = 4 * 811_712  # bytes of the weights
UPDATE = ("--codec.update", "int4", "--codec.gradient", "int4")


def received(row, hotkey):
    """What the miner received in a round: "weights", "updates" or nothing."""
    (told,) = (miner for miner in row["miners"] if miner["hotkey"] == hotkey)
    assert told["status"] == "admitted", told
    return "weights" if told["bytes_down"] > WHOLE else "updates" if told["bytes_down"] < WHOLE / 6 else told


@pytest.mark.slow
@pytest.mark.gpt2_vocabulary
def test_miners_receive_the_weights_once_and_then_updates(federation, miners):
    seed = ("--run.seed", 77)  # these miners may have the first weights of other runs
    federation.validator(miners, *UPDATE, *seed, rounds=5).ended()
    first, *others = federation.rows()
    for miner in miners:
        assert received(first, miner.hotkey) == "weights"
        assert [received(row, miner.hotkey) for row in others] == ["updates"] * 4


@pytest.mark.slow(ci=False)
def test_only_a_restarted_miner_receives_the_weights_again(federation, miners):
    steady, first = miners[0], federation.miner("R1")
    seed = ("--run.seed", 78)
    validator = federation.validator([steady, first], *UPDATE, *seed, rounds=0)
    validator.wait_for("round 2 ")
    first.kill()
    again = federation.miner("R1", port=first.port)
    again.wait_for(": answered in")
    validator.interrupt()
    before = len(federation.rows())
    federation.validator([steady, again], *UPDATE, *seed, rounds=before + 3).ended()
    rows = federation.rows()
    assert [received(row, steady.hotkey) for row in rows] == ["weights"] + ["updates"] * (len(rows) - 1)
    assert [received(row, again.hotkey) for row in rows[before:]] == ["updates"] * 3


@pytest.mark.slow(ci=False)
def test_a_run_may_begin_and_end_to_send_updates(federation, miners):
    for rounds, codec in ((2, "none"), (4, "int4"), (6, "none")):
        federation.validator(miners, "--codec.update", codec, "--run.seed", 79, rounds=rounds).ended()
    got = [received(row, miners[0].hotkey) for row in federation.rows()]
    assert got[:2] == ["weights"] * 2
    assert got[3] == "updates"
    assert got[5] == "weights"


@pytest.mark.slow(ci=False)
def test_a_run_that_sent_bf16_goes_on_with_the_profile_lan_and_exports_both_parts(federation, miners):
    federation.validator(miners, "--codec.state", "bf16", rounds=1).ended()
    federation.validator(miners, "--codec.profile", "lan", rounds=2).ended()
    first, second = federation.rows()
    assert second["parent"] == first["model"]
    for number in (1, 2):
        federation.start("export", ["export", "--run.dir", "run", "--round", number, "--out", f"m{number}"]).ended()
