"""The benchmark of many sparse answers: its arithmetic, and a short run of its programs."""

import json
import subprocess
import sys

import pytest

import many_answers


def test_the_emulators_time_is_not_the_hosts_and_scratch_files_count_as_disk():
    events = [
        {"cpu": 3.0 * i, "emulator": 2.0 * i, "device": 0.5 * i, "loop": 0.25 * i, "written": 1e6 * i, "scratch": 4e6}
        for i in (1, 2, 3)
    ]
    seconds = {"host_seconds": 1.0, "device_seconds": 0.5, "network_seconds": 0.25}
    sizes = {"received_mb": 7.0, "disk_mb": 9.0, "scratch_mb": 4.0, "written_mb": 1.0}
    assert many_answers.summary(events, {"bytes": {"up": 7e6}}, 5_000_000) == seconds | sizes


@pytest.mark.long
@pytest.mark.parametrize("device", ["gpu", "cpu"])
def test_a_short_run_admits_and_audits_all_miners(device):
    flags = ("--model", "tiny", "--miners", "4", "8", "--rounds", "1", "--windows", "8", "--devices", device, "--json")
    ran = subprocess.run([sys.executable, many_answers.__file__, *flags], stdout=subprocess.PIPE, check=True)
    assert json.loads(ran.stdout)[device]["ratios"]["received_mb"] == pytest.approx(2.0, abs=0.1)
