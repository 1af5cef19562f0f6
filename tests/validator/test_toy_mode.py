"""A mode in one file and one line gets the loop's evaluations, signals, resuming, export and screens for nothing."""

import os
import signal

import pytest
from safetensors.torch import load_file

import fedgpt2
from fedgpt2.reporting.observe.lines import Lines
from fedgpt2.reporting.observe.view import Status
from fedgpt2.validator import program
from fedgpt2.validator.mode import Mode

seen = []


class Shrinking(Mode):
    """Takes a tenth off all weights in each round."""

    @staticmethod
    def suits(config, machine):
        return machine is not None

    async def next_round(self, turn):
        def shrink(training, batch, lr):
            training.weights.flat.mul_(0.9)
            seen.append(batch.tokens.tobytes())
            return 1 / turn.number

        return await self.local_round(turn, shrink)


class Interrupting(Lines):
    def round_done(self, record):
        super().round_done(record)
        if record.round == 2:
            os.kill(os.getpid(), signal.SIGTERM)


@pytest.mark.slow
def test_a_toy_mode_is_stopped_resumed_shown_and_exported(tmp_path, words, preset, monkeypatch):
    monkeypatch.setattr(program, "MODES", [Shrinking, *program.MODES])
    settings = {
        "data": {"source": str(words)},
        "model": {"preset": preset},
        "run": {"dir": str(tmp_path / "run"), "patience": 0},
        "validator": {"port": 0},
        "dashboard": {"port": 0},
        "device": "cpu",
    }
    stopped = Interrupting(lambda _line: None)
    fedgpt2.train(observer=stopped, handle_signals=True, **settings)
    assert stopped.status is Status.STOPPED
    exported = load_file(tmp_path / "run" / "export" / "model.safetensors")
    assert exported["ln_f.weight"].max() < 0.95

    lines = []
    resumed = Lines(lines.append)
    run = fedgpt2.train(observer=resumed, rounds=stopped.round + 2, **settings)
    assert resumed.status is Status.FINISHED
    assert sum(line.startswith("round ") for line in lines) == 2
    records = list(run.records())
    assert [each.parent for each in records[1:]] == [each.model for each in records[:-1]]
    assert records[-1].val_loss is not None
    assert len(set(seen)) == len(records)
