"""The export of a run that ends while it streams."""

import json

import pytest
from safetensors.torch import load_file

import fedgpt2
from fedgpt2.reporting.observe.observer import Observer
from tests.federation.federation import write_corpus
from tests.support.records import edit_entry


@pytest.fixture
def run(tmp_path):
    """A run whose gradient rounds would send the weights in bf16, as those of large models do."""
    fedgpt2.run_simulation(
        miners=2,
        rounds=3,
        model={"preset": "1x1x8x16x300"},
        data={"source": str(write_corpus(tmp_path / "corpus.txt"))},
        codec={"state": "bf16"},
        round={"streaming": "on"},
        emulate={"speed": 100.0},
        optimizer={"batch": 64, "lr": 0.003},
        run={"dir": tmp_path / "run", "eval_windows": 2},
        observer=Observer(),
    )
    return fedgpt2.open_run(tmp_path / "run")


@pytest.mark.slow
def test_it_has_the_exact_weights_that_the_miners_received(run, tmp_path):
    assert any(record.plan.streaming and record.applied for record in run.records())
    exported = load_file(fedgpt2.export(run, tmp_path / "out").path / "model.safetensors")
    sent = load_file(run.path / "checkpoints" / run.checkpoints[3] / "broadcast.safetensors")
    assert all(tensor.equal(sent[name.removeprefix("transformer.")]) for name, tensor in exported.items())
    assert not all(tensor.equal(tensor.bfloat16().float()) for tensor in exported.values())


@pytest.mark.slow
def test_its_tokens_leave_out_void_rounds(run, tmp_path):
    void = {"applied": False, "reason": "too_few"}
    edit_entry(run.path / "ledger.sqlite", 1, lambda body: json.dumps(json.loads(body) | void))
    first, *others = run.records()
    assert first.tokens
    facts = json.loads((fedgpt2.export(run, tmp_path / "out").path / "run.json").read_text())
    assert facts["tokens"] == sum(record.tokens for record in others)
