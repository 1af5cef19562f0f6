"""`benchmarks.chaos` with a miner of each kind, ended by Ctrl-C after most kinds of faults."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

FAULTS = 15
WASTEFUL = Path(__file__).parent / "wasteful"


def test_faults_break_no_promise(tmp_path):
    flags = ["--miners", "3", "--minutes", "1", "--interval", "2", "--run.dir", str(tmp_path / "run"), "--json"]
    flags += ["--followers", "0"]
    command = [sys.executable, "-m", "benchmarks.chaos", *flags]
    events = []
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as program:
        for line in program.stdout:
            events.append(json.loads(line))
            if len(events) == FAULTS + 1:  # the first one is no fault
                program.send_signal(signal.SIGINT)
    *before, report = events
    assert len({event["fault"] for event in before if event["event"] == "fault"}) >= 10
    assert report["event"] == "report"
    kept, *others = report["promises"]  # such short faults are over before a program has started again
    assert [promise for promise in others if promise["violations"]] == []
    assert report["tokens"] > 0
    assert program.returncode == (1 if kept["violations"] else 0)


def test_the_run_outlives_its_leader(tmp_path):
    flags = ["--miners", "5", "--minutes", "0.5", "--interval", "10", "--pace", "1", "--run.dir", str(tmp_path / "run")]
    printed = subprocess.run(
        [sys.executable, "-m", "benchmarks.chaos", *flags, "--json"], stdout=subprocess.PIPE
    ).stdout
    *before, report = map(json.loads, printed.splitlines())
    assert "death for good" in [event.get("fault") for event in before]
    assert report["takeovers"] >= 1
    assert report["share"] > 0.5
    assert [promise for promise in report["promises"][1:-1] if promise["violations"]] == []
    assert (tmp_path / "run" / "ledger.sqlite").exists()


def test_a_validator_that_wastes_a_tenth_of_the_work_fails(tmp_path):
    flags = ["--minutes", "2", "--interval", "1000", "--followers", "0", "--run.dir", str(tmp_path / "run"), "--json"]
    paths = os.pathsep.join(filter(None, [str(WASTEFUL), os.environ.get("PYTHONPATH")]))
    command = [sys.executable, "-m", "benchmarks.chaos", *flags]
    ended = subprocess.run(command, stdout=subprocess.PIPE, env=os.environ | {"PYTHONPATH": paths})
    report = json.loads(ended.stdout.splitlines()[-1])
    assert report["faults"] == 0  # so all that is lost is the planted fault's
    assert report["share_of_living"] == pytest.approx(0.9, abs=0.03), report
    assert [bool(promise["violations"]) for promise in report["promises"]] == [True, False, False, False, False, False]
    assert ended.returncode == 1
