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


@pytest.mark.parametrize("kills", [2, pytest.param(30, marks=pytest.mark.long)])
def test_no_committed_round_is_lost(tmp_path, words, kills):
    start_server()
    flags = f"train --device cpu --data.source {words} --model.preset 1x2x16x16 --model.vocabulary 300 --run.threads 1"
    flags += " --validator.port 0 --optimizer.batch 64 --optimizer.min_lr_factor 1 --run.patience 1000000 --run.dir"

    def start(name, *more):
        return Forked(name, [*flags.split(), name, *more], tmp_path, {}, MAIN)

    draw = random.Random(1)  # noqa: S311
    committed = []
    for kill in range(kills):
        program = start("killed")
        try:
            if kill % 5 != 4:  # otherwise while it starts and resumes
                wait_until(lambda program=program: len(program.lines("admitted")) > 5, "some rounds", [program])
            time.sleep(draw.uniform(0.0, 0.1))
            os.kill(program.pid, signal.SIGKILL)
            assert program.exit_code(60) == -signal.SIGKILL
        finally:
            program.kill()
        committed.append(digests(tmp_path / "killed"))

    trained = max(sum(tokens for _, tokens in each.values()) for each in committed)
    for name in ("killed", "whole"):
        start(name, "--tokens", trained + 500).ended(0)
    final = digests(tmp_path / "killed")
    whole = digests(tmp_path / "whole")
    assert all(each and each.items() <= final.items() for each in committed)
    assert final[max(final)][0] == whole[max(whole)][0]
