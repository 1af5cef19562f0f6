"""Memory that a program has needed once goes back to the system."""

import platform

import pytest

from tests.support.waiting import TIMEOUT

from .fragmented import FREED_MB
from .program import wait_until
from .soak import sample


@pytest.mark.slow(ci=False)
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="glibc's malloc")
def test_validator_and_miner_keep_freed_memory_until_the_tenth_round(federation, gate):
    miner = federation.gated_miner(gate, program="fragmented:main")
    validator = federation.validator([miner], rounds=11, program="fragmented:main")
    programs = [validator, miner]

    def memory():
        return [sample(0, program.pid).memory for program in programs]

    gate.let(9)
    gate.wait_for_call(10, *programs)
    before = memory()
    assert min(before) > FREED_MB
    gate.let(10)
    wait_until(lambda: all(now < was - 200 for now, was in zip(memory(), before, strict=True)), "less memory", programs)
    gate.open()
    validator.wait_for("11 rounds in")
    if validator.exit_code(TIMEOUT) != 0:  # made-up gradients lower the loss only by chance
        assert "learnt nothing" in validator.err
