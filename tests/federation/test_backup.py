"""A copy of a run that goes on, and the run continued from the copy."""

import json

import pytest


def copied(federation, *flags, **how):
    """Copy the run; return the number of its last round."""
    program = federation.start("backup", ["backup", "--run.dir", federation.folder / "run", *flags], **how)
    program.ended()
    return int(program.out.split()[-1])


@pytest.mark.slow(ci=False)
def test_a_run_continues_from_a_copy_that_was_made_while_it_went_on(federation, miners):
    validator = federation.validator(miners, "--codec.update", "int4", rounds=0)
    validator.wait_for("round 4 ")
    last = copied(federation, "--out", federation.folder / "copy")
    validator.wait_for(f"round {last + 2} ")
    validator.interrupt()
    assert last >= 3

    continued = federation.validator(miners, "--codec.update", "int4", rounds=last + 2, run="copy")
    continued.ended()
    assert "no checkpoint" not in continued.out  # no round was lost
    rows = federation.rows(run="copy")
    assert [row["round"] for row in rows] == list(range(1, last + 3))
    assert rows[:last] == federation.rows()[:last]
    assert {miner["status"] for row in rows for miner in row["miners"]} == {"admitted"}


@pytest.mark.slow
def test_a_copy_may_go_back_to_an_earlier_round(federation, miners):
    federation.validator(miners, "--checkpoint.keep", 9, rounds=4).ended()
    assert copied(federation, "--out", federation.folder / "back", "--round", 2) == 2
    federation.validator(miners, rounds=3, run="back").ended()
    assert [row["round"] for row in federation.rows(run="back")] == [1, 2, 3]
    assert json.loads((federation.folder / "back" / "config.json").read_text())["settings"]["rounds"] == 3


def test_nothing_is_overwritten(federation, tmp_path):
    refused = federation.start("backup", ["backup", "--out", tmp_path])
    assert "exists already" in refused.complaint(code=2)
