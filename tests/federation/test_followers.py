"""`fedgpt2 validator --follow` with real miners: the follower's folder continues the run without the leader's."""

import shutil

import pytest

import fedgpt2

from .federation import free_port
from .followed import followed_run, hotkey_of, reported


@pytest.mark.slow(ci=False)
def test_a_follower_ends_with_the_run_and_its_folder_leads_on(federation, miners):
    port, leading, following = free_port(), hotkey_of(federation, "default"), hotkey_of(federation, "follower")
    own = ["validator", "--wallet.name", "validator", "--wallet.hotkey", "follower", *federation.common()]
    own += ["--run.dir", federation.folder / "copy", "--axons", *(miner.port for miner in miners)]
    follower = federation.start("follower", [*own, "--follow", f"{leading}@127.0.0.1:{port}"])
    follower.wait_for("trying again")
    serving = ["--followers.port", port, "--followers.host", "127.0.0.1", "--followers.hotkeys", following]
    # an honest leader that waits for its follower, or so short a run could end between two of that one's calls
    waiting = {"program": "cheating_leader:main", "environment": {"CHEATS": "{}", "FOLLOWERS": "1"}}
    leader = federation.validator(miners, *serving, "--codec.profile", "lan", rounds=4, **waiting)
    leader.wait_for(f"--follow {leading}@127.0.0.1:{port}")
    leader.ended()
    follower.ended()
    rows = federation.rows()
    assert [row["model"] for row in federation.rows("copy")] == [row["model"] for row in rows]
    assert not (federation.folder / "copy" / "evidence").exists()

    shutil.rmtree(federation.folder / "run")
    federation.start("successor", [*own, "--rounds", 5]).ended()
    last = federation.rows("copy")[-1]
    assert (last["round"], last["parent"], last["tokens"]) == (5, rows[-1]["model"], rows[-1]["tokens"])


@pytest.mark.slow(ci=False)
async def test_miners_and_the_other_follower_expose_a_leader(federation, miners, short_samples):
    cheats = {"hidden_order": 1, "false_delay": 2, "two_records": 4}
    flags = "--followers.wait_seconds", 1, "--aggregation.gate", "false", "--model.preset", "1x1x8x16"
    told, deceived = await followed_run(federation, miners, cheats, *flags, followers=2, rounds=5)
    for found in (told, deceived):
        assert {(1, "left_out", False), (3, "left_out", False)} <= {each[:3] for each in reported(*found)}
    assert "two_records" in {report.charge for followed, _ in (told, deceived) for report in followed.reports}
    for folder in federation.folder.glob("follower*/evidence/*"):
        assert fedgpt2.check_evidence(folder).result == ("proven" if "two_records" in folder.name else "suspected")


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize("profile", ["loopback", "lan"])
async def test_a_leader_in_bf16_with_more_threads_is_not_accused(federation, miners, profile):
    flags = "--run.threads", 2, "--codec.profile", profile
    ((followed, seen),) = await followed_run(federation, miners, {"bf16": 0}, *flags, rounds=12)
    assert (followed.reports, len(seen.records)) == ([], 12)
    assert followed.closest < 1
    if profile == "loopback":  # updates in 4 bits may hide the rounding
        assert followed.closest > 0
