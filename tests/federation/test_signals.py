"""`fedgpt2 train` saves and exports after each signal that a user or a scheduler sends, and is not finished by it."""

import signal

import psutil
import pytest

import fedgpt2
from tests.federation.program import MAIN, Forked, start_server

pytestmark = [pytest.mark.federation, pytest.mark.slow]


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 0), (signal.SIGUSR1, 138)], ids=["SIGTERM", "SIGUSR1"])
def test_a_signal_saves_the_run_and_only_a_warning_of_the_scheduler_fails_the_job(tmp_path, words, number, code):
    start_server()
    flags = f"train --device cpu --data.source {words} --model.preset 1x2x16x16 --model.vocabulary 300 --run.threads 1"
    flags += " --validator.port 0 --optimizer.batch 64 --run.patience 1000000 --checkpoint.every 1000000 --run.dir run"
    program = Forked("train", flags.split(), tmp_path, {}, MAIN)
    try:
        program.wait_for("round 3 ")
        program.signal(number)
        program.ended(code)
    finally:
        program.kill()
    run = fedgpt2.open_run(tmp_path / "run")
    assert list(run.checkpoints) == [len(list(run.records()))]
    assert not run.finished
    assert "run/export" in program.out.splitlines()[-1]
    assert not program.err


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 0), (signal.SIGUSR1, 138)], ids=["SIGTERM", "SIGUSR1"])
def test_a_signal_to_all_processes_of_a_job_ends_the_run_as_one_to_the_parent(tmp_path, words, number, code):
    start_server()
    flags = f"train --device cpu,cpu --data.source {words} --model.preset 1x2x16x16 --model.vocabulary 300"
    flags += " --run.threads 1 --validator.port 0 --optimizer.batch 64 --run.patience 1000000 --run.dir run"
    program = Forked("train", flags.split(), tmp_path, {}, MAIN)
    try:
        program.wait_for("round 3 ")
        children = psutil.Process(program.pid).children(recursive=True)
        assert children
        for child in children:
            child.send_signal(number)
        program.signal(number)
        program.ended(code)
    finally:
        program.kill()
    assert "run/export" in program.out.splitlines()[-1]
    assert not program.err
