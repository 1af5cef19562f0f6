"""The benchmark of busy GPUs: its arithmetic, and a short run of its programs."""

import json
import subprocess
import sys
from collections import defaultdict

import pytest

import busy
from busy_report import GOAL, rounds_of, summary

TOKENS, SIZE = 1_000_000, 2_000_000_000


def run(hosts, saves):
    """Events of rounds with these host seconds, 4 and 3 s of computing, 0.25 of the device and 0.5 of the emulator."""
    validator, miners, records, now = [], [[], []], [], 0.0
    for number, host in enumerate(hosts, 1):
        for events, seconds in zip(miners, (4.0, 3.0), strict=True):
            events.append({"time": now + seconds, "seconds": seconds, "device": 0.05, "overhead": 0.1, "written": 0})
        now += 4.0 + host + 0.5
        work = {"between": {"device": 0.2, "overhead": 0.4}, "beside": {"device": 1.0}}
        validator.append({"event": "round", "time": now, "number": number, "written": 1_000_000 * number, **work})
        sent = [{"status": "admitted", "bytes_down": 7, "bytes_up": 9}] * 2
        records.append({"round": number, "applied": True, "tokens": TOKENS, "miners": sent})
        records[-1]["seconds"] = defaultdict(float)
    validator += [{"event": "checkpoint", "began": began, "time": began + 5.0, "bytes": SIZE} for began in saves]
    return validator, miners, records


def summarised(hosts, saves):
    validator, miners, records = run(hosts, saves)
    return summary(rounds_of(validator, miners, records), validator)


def test_the_emulators_time_is_replaced_by_that_of_the_device():
    found = summarised([9.0, 0.75, 0.75], [100.0])
    wanted = {"computing": 3.5, "host": 0.75, "device": 0.25, "beside": 1.0, "overhead": 0.5, "projected": 5.0}
    assert (found["seconds"], found["share"]) == (wanted, 0.7)


def test_a_checkpoint_that_no_round_saw_delays_the_miners_by_its_whole_time():
    whole = summarised([0.75] * 3, [100.0])["whole_run"]
    assert whole["share"] == pytest.approx(0.7 * 0.99, abs=0.001)
    assert whole["written_tb"] == pytest.approx((whole["checkpoints"] * SIZE + GOAL) / 1e12, abs=0.001)


def test_a_checkpoint_beside_a_round_delays_the_miners_as_measured():
    found = summarised([0.75, 0.75, 2.75, 0.75], [10.6, 100.0])
    assert (found["full_rounds"], found["share"], found["whole_run"]["checkpoint_delay"]) == (2, 0.7, 2.0)


def test_a_checkpoint_in_every_round_is_counted_once():
    whole = summarised([5.75] * 3, [10.3, 20.6])["whole_run"]
    assert (whole["checkpoints"], whole["share"]) == (GOAL // TOKENS, 0.35)


def test_a_round_without_all_gradients_ends_the_benchmark():
    validator, miners, records = run([1.0, 1.0], [])
    records[1]["miners"] = [{"status": "failed"}, {"status": "admitted"}]
    with pytest.raises(SystemExit, match="round 2 lacks a gradient"):
        rounds_of(validator, miners, records)


def test_unequal_miners_must_all_be_busy_from_round_ten_on():
    rounds = [{"round": 9, "shares": [0.1, 0.9]}, {"round": 10, "shares": [0.8, 0.9]}]
    assert busy.holds({"each_round": rounds}, equal=False)
    assert not busy.holds({"each_round": rounds[:1]}, equal=False)
    assert not busy.holds({"each_round": [*rounds, {"round": 11, "shares": [0.9, 0.79]}]}, equal=False)


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_the_programs_send_new_weights_and_gradients_in_every_round(tmp_path):
    flags = ["--model", "tiny", "--speeds", "4000", "8000", "16000", "--seconds", "3", "--files", "2", "--json"]
    command = [sys.executable, busy.__file__, *flags, "--folder", tmp_path]
    ran = subprocess.run(command, capture_output=True, check=False)
    assert ran.stdout, ran.stderr.decode()
    now = json.loads(ran.stdout)["now"]
    assert min(now["bytes_per_miner"].values()) > 3_200_000
    assert min(now["seconds"].values()) > 0
    assert 0 < now["share"] < 1
