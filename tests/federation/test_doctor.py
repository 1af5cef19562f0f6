"""`fedgpt2 doctor validator` with real miners: a trial round, wrong clocks, a one-way link, a directory in use."""

import re
import socket

import pytest


@pytest.fixture
def doctor(federation):
    """Run the doctor with the flags of the federation's validator; return what it prints."""

    def run(axons, *flags, code=0, **how):
        started = federation.validator(axons, *flags, command=("doctor", "validator"), **how)
        started.ended(code)
        return started.out

    return run


@pytest.mark.slow(ci=False)
def test_a_trial_round_measures_the_miners(doctor, miners, federation):
    out = doctor(miners, "--codec.profile", "lan")
    assert "ok    round: takes about " in out
    for miner in miners:
        assert f"miner 127.0.0.1:{miner.port}: received " in out
    assert out.endswith("ready\n")
    assert not (federation.folder / "run").exists()


@pytest.mark.slow
@pytest.mark.parametrize(("ahead", "relation"), [(-5, "behind"), (60, "ahead of")])
def test_a_wrong_clock_without_tickets(doctor, federation, tmp_path, ahead, relation, promised):
    clock = tmp_path / "clock"
    clock.write_text(str(ahead))
    miner = federation.miner("M1", program="shifted_clock:without_tickets", environment={"CLOCK": str(clock)})
    out = doctor([miner], code=1)
    said = re.search(rf"clock is at least (\d+) s {relation} this machine's, so it refuses all requests: set both", out)
    assert said, out
    assert (
        abs(ahead) - promised(3) <= int(said[1]) <= abs(ahead)
    )  # tests/network/link/test_requests.py has the exact values


@pytest.mark.slow
def test_a_clock_that_is_hours_off_does_no_harm(doctor, federation, tmp_path):
    clock = tmp_path / "clock"
    clock.write_text(str(-5 * 3600))
    miner = federation.miner("M1", program="shifted_clock:main", environment={"CLOCK": str(clock)})
    assert doctor([miner]).endswith("ready\n")
    assert "refused" not in miner.out


@pytest.mark.slow
def test_a_link_that_works_in_one_direction(doctor):
    with socket.create_server(("127.0.0.1", 0)) as deaf:
        out = doctor([deaf.getsockname()[1]], "--limits.request_seconds", "0.5", code=1)
    assert "ERROR miner 127.0.0.1:" in out
    assert "timed_out" in out


@pytest.mark.slow
def test_a_directory_in_use(doctor, miners, federation, gate):
    held = federation.gated_miner(gate)
    validator = federation.validator([held])
    gate.wait_for_call(1, validator, held)
    assert "is in use by another validator" in doctor(miners, "--trial", "false", code=1)
