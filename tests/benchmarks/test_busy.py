"""The projection of the README's validator and miners: its arithmetic, and a short run of its programs."""

import json
import subprocess
import sys
import time
from dataclasses import replace

import pytest

from benchmarks import ROOT
from benchmarks.gpus import busy
from benchmarks.gpus.busy_meter import Meter
from benchmarks.gpus.busy_report import A100, STAGES, WARM_UP, Round, project, rounds_of
from fedgpt2.config import ValidatorConfig
from fedgpt2.config.defaults import resolve

CONFIG = resolve(ValidatorConfig())


def events(*readings):
    """The events of round 2, each a name and the reading of all clocks."""
    common = {"number": 2, "seconds": 1.0}
    found = [{"event": name, "time": at, "thread": at, "process": at, **common} for name, at in readings]
    return [common | {"event": "round", "number": 1, "time": 0.0, "thread": 0.0, "process": 0.0}, *found]


def one_round(**answer):
    validator = events(("candidate begins", 0.1), ("candidate ends", 0.3), ("round", 0.8))
    miner = events(("gradient begins", 0.01), ("gradient ends", 0.05), ("announcement ends", 0.07), ("round", 0.15))
    answers = [{"status": "admitted", "bytes_down": 1, "bytes_up": 100} | answer]
    record = {"round": 2, "applied": True, "tokens": 1000, "miners": answers}
    (found,) = rounds_of(validator, [miner], [record] * (WARM_UP + 1))
    return found


def test_miners_wait_for_the_candidate_or_for_all_of_the_validators_work():
    assert one_round().seconds == pytest.approx(1.0 + 0.04 + 0.02 + 0.2 + 0.01)
    assert replace(one_round(), computing=(0.1,)).seconds == pytest.approx(0.8 + 0.02)


def test_nothing_overlaps_in_a_round_whose_weights_had_to_be_sent():
    assert one_round(bytes_down=100).seconds == pytest.approx(1.0 + 0.8 + 0.15)


def test_a_round_without_all_gradients_ends_the_benchmark():
    with pytest.raises(SystemExit, match="round 2 lacks a gradient"):
        one_round(status="failed")


@pytest.mark.skipif(sys.platform != "linux", reason="it reads the clock of a thread")
def test_parallel_work_is_divided_among_its_cores_once(tmp_path, monkeypatch):
    spent = []
    for clock in ("thread_time", "process_time"):
        monkeypatch.setattr(time, clock, lambda: sum(spent))
    meter = Meter(tmp_path / "events")

    def copy_and_hash():
        spent.append(1.0)
        meter.in_parallel(spent.append, 2)(4.0)

    for _ in range(3):
        meter.in_parallel(copy_and_hash, 3)()
    assert meter.clocks()["process"] == pytest.approx(1.0 + 4.0 / 2)


def projected(multiple, pause, evaluation=0.0, saving=0.0):
    """The projection for two miners with this multiple of the scheduled batch."""
    stages = []
    for stage in STAGES:
        tokens = multiple * stage.batch(CONFIG)
        computing = tokens / 2 / A100
        stages.append([Round(1, tokens, computing + pause, (computing,) * 2, 0.0, pause, pause, speculated=True)])
    checkpoint = {"event": "checkpoint", "began": 0.0, "time": saving, "bytes": 10**9}
    evaluated = events(("loss begins", 0.0), ("loss ends", evaluation), ("sample begins", 9.0), ("sample ends", 9.0))
    return project(CONFIG, stages, [*evaluated, checkpoint])


@pytest.mark.slow
@pytest.mark.parametrize("pause", [0.0, 0.3, 0.93])
def test_five_stages_stand_for_all_steps_of_the_schedule(pause):
    exact = (2.5e9 / A100 + 9792 * 0.03) / (2.5e9 / 2 / A100 + 9792 * pause)
    for clock in ("cpu", "wall"):
        assert projected(1, pause)[clock]["speedup"] == pytest.approx(exact, rel=0.003)


@pytest.mark.slow
def test_larger_batches_evaluations_and_checkpoints_are_charged():
    hours = projected(1, 0.0)["wall"]["hours"]
    assert projected(2, 0.0)["wall"]["hours"] == pytest.approx(1.2 * hours, abs=0.01)
    assert projected(1, 0.0, evaluation=3.6)["wall"]["hours"] == pytest.approx(hours + 0.15, abs=0.015)
    assert projected(1, 0.0, saving=5.0)["wall"]["hours"] == pytest.approx(1.01 * hours, abs=0.01)


def test_the_claim_is_a_speedup_for_a100s_and_a_share_for_unequal_miners():
    assert busy.holds({"speeds": [A100] * 2, "gpus": 3, "cpu": {"speedup": 2.0}})
    assert not busy.holds({"speeds": [A100] * 4, "gpus": 5, "cpu": {"speedup": 2.0}})
    assert not busy.holds({"speeds": [A100] * 3, "gpus": 3, "cpu": {"speedup": 2.0}})
    assert busy.holds({"speeds": [1, 2], "shares": [0.8, 0.9]})
    assert not busy.holds({"speeds": [1, 2], "shares": [0.9, 0.79]})


@pytest.mark.slow(ci=False)
@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_the_programs_speculate_at_the_size_of_a_real_model(tmp_path):
    flags = ["--model", "1x4x256x1024", "--rounds", "1", "--files", "2", "--json", "--folder", tmp_path]
    ran = subprocess.run([sys.executable, "-m", busy.__name__, *flags], cwd=ROOT, capture_output=True, check=False)
    assert ran.stdout, ran.stderr.decode()
    rounds = json.loads(ran.stdout)["each_round"]
    assert any(each["speculated"] for each in rounds)
    assert all(min(each["pause"], each["cycle"], each["log"]) > 0 for each in rounds)
