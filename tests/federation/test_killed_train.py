"""`fedgpt2 train` is killed at random instants, and still ends with every round that it had committed."""

import os
import random
import signal
import time

import pytest

import fedgpt2
from tests.federation.program import MAIN, Forked, start_server, wait_until

pytestmark = pytest.mark.federation


def digests(folder):
    return {record.round: (record.model, record.tokens) for record in fedgpt2.open_run(folder).records()}


@pytest.mark.slow
@pytest.mark.parametrize("kills", [2, pytest.param(30, marks=pytest.mark.slow(ci=False))])
def test_no_committed_round_is_lost(tmp_path, words, kills):
    start_server()
    flags = f"train --device cpu --data.source {words} --model.preset 1x2x16x16 --model.vocabulary 300 --run.threads 1"
    flags += " --gradient.precision fp32"  # on a CPU with bf16, a restarted program may choose another one
    flags += " --validator.port 0 --optimizer.batch 64 --optimizer.min_lr_factor 1 --run.patience 1000000 --run.dir"

    def start(name, *more):
        return Forked(name, [*flags.split(), name, *more], tmp_path, {}, MAIN)

    draw = random.Random(1)  # noqa: S311
    committed = []
    for kill in range(kills):
        program = start("killed")
        try:
            if kill % 5 != 4:  # otherwise while it starts and resumes
                wait_until(lambda program=program: len(program.lines("tokens/s")) > 5, "some rounds", [program])
            time.sleep(draw.uniform(0.0, 0.1))
            os.kill(program.pid, signal.SIGKILL)
            assert program.exit_code(60) == -signal.SIGKILL
        finally:
            program.kill()
        committed.append(digests(tmp_path / "killed"))

    # by the same command: with other settings, a round that is repeated may end after another step
    last = start("killed")
    wait_until(lambda: last.lines(f"round {max(map(max, committed)) + 2} "), "the lost rounds", [last])
    last.interrupt()
    final = digests(tmp_path / "killed")
    start("whole", "--tokens", sum(tokens for _, tokens in final.values())).ended(0)
    whole = digests(tmp_path / "whole")
    assert all(each and each.items() <= final.items() for each in committed)
    assert final[max(final)][0] == whole[max(whole)][0]
