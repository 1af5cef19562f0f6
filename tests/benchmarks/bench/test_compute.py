"""The compute bench: its candidates agree, its arithmetic is right, its workers run."""

import importlib.util
import json
import time

import numpy as np
import pytest

from benchmarks.bench import compute
from benchmarks.bench.compute import candidates, flops, limits, run
from benchmarks.bench.compute_worker import Ours, Transformers
from benchmarks.bench.settings import ComputeBenchSettings
from benchmarks.bench.worker import Worker
from fedgpt2.config import PRESETS
from fedgpt2.errors import UsageError
from fedgpt2.model.gpt2 import initialise

TINY = PRESETS["tiny"]


@pytest.fixture
def files(tmp_path):
    (tmp_path / "weights.bin").write_bytes(initialise(TINY, 0).memory())
    windows = np.random.default_rng(0).integers(0, TINY.vocab_size, (2, 33))
    np.save(tmp_path / "tokens.npy", windows)
    np.save(tmp_path / "steps.npy", np.stack([windows] * 5))
    return tmp_path


@pytest.fixture
def quiet_machine(monkeypatch):
    """Candidates leave this process's threads and allocator alone."""
    module = "benchmarks.bench.compute_worker"
    monkeypatch.setattr(f"{module}.prepare", lambda _device, _threads: initialise(TINY, 0).device)
    monkeypatch.setattr(f"{module}.set_threads", lambda _threads: None)


@pytest.mark.usefixtures("quiet_machine")
@pytest.mark.parametrize("bf16", [False, True])
@pytest.mark.slow(ci=False)
def test_candidates_give_the_same_gradient(files, bf16):
    loss = {}
    for name, candidate in {
        "ours": Ours(TINY, "bf16" if bf16 else "fp32"),
        "theirs": Transformers(TINY, "sdpa", bf16=False),
    }.items():
        candidate.load(str(files / "weights.bin"))
        loss[name] = candidate.gradient(str(files / "tokens.npy"))
        candidate.save(str(files / name))
    whole, worst = compute._cosines(TINY, files / "ours", files / "theirs")
    assert loss["ours"] == pytest.approx(loss["theirs"], rel=1e-3)
    assert whole >= 0.999
    assert worst >= (0.99 if bf16 else 0.99999)


@pytest.mark.usefixtures("quiet_machine")
def test_training_lowers_the_loss_and_leaves_the_weights(files):
    ours = Ours(TINY, "fp32")
    ours.load(str(files / "weights.bin"))
    losses = ours.train(str(files / "steps.npy"), 0.01, str(files / "trained.bin"))
    assert losses[-1] < losses[0]
    assert (files / "trained.bin").read_bytes() == bytes(ours.model.weights.memory())


@pytest.mark.slow(ci=False)
def test_a_candidate_runs_in_its_own_process(files):
    with Worker.start("fedgpt2", compute._MODULE, "fedgpt2", "tiny") as worker:
        worker("load", path=str(files / "weights.bin"))
        loss = worker("gradient", path=str(files / "tokens.npy"))
        assert loss == pytest.approx(np.log(TINY.vocab_size), rel=0.01)
        assert 50 < worker("memory")["peak_mb"] < 2000


def test_flops_are_those_of_the_published_count():
    assert flops(PRESETS["small"], 8, 256) == pytest.approx(1.576e12, rel=1e-3)


class FakeWorker:
    """Answers after a millisecond; gradients are the weights it was given, plus one."""

    def __init__(self, name, precision):
        self.name = name
        self.precision = precision

    def __call__(self, command, **arguments):
        time.sleep(1e-3)  # else a pause of one worker makes the share of another zero
        if command == "precision":
            return self.precision
        if command == "load":
            self.weights = np.fromfile(arguments["path"], np.float32) + 1  # no tensor is zero
        if command == "save":
            self.weights.tofile(arguments["path"])
        if command == "train":
            (self.weights + 1).tofile(arguments["to"])
        return {"peak_mb": 100.0}


@pytest.mark.slow
@pytest.mark.parametrize("steps", [0, 2])
@pytest.mark.parametrize("precision", ["bf16", "fp32"])
def test_the_report_carries_every_row_and_target(precision, steps, monkeypatch, capsys):
    monkeypatch.setattr(Worker, "start", lambda name, *_, **__: _Nothing(FakeWorker(name, precision)))
    assert run(ComputeBenchSettings("tiny", 2, True, tokens=128, steps=steps)) == 0
    document = json.loads(capsys.readouterr().out)
    assert [row["name"] for row in document["rows"]] == [*candidates(precision), *limits(precision)]
    assert document["rows"][0]["cosine_initial"] == pytest.approx(1.0)
    assert ("cosine_trained" in document["rows"][0]) == (steps > 0)
    assert f"fedgpt2/transformers.sdpa.{precision}" in document["ratios"]
    assert all(row["share_of_limit"] > 0 for row in document["rows"])
    targets = sum("target" in note for note in document["notes"])
    assert targets == (5 if precision == "bf16" else 3) + (steps > 0)
    assert f"--gradient.precision auto takes {precision}, the faster one on this CPU" in document["notes"]
    bare = 1 / document["ratios"][f"limit.{precision}/transformers.fp32"]
    ceiling = f"the bare matmuls, limit.{precision}, would be {bare:.2f}x as fast as transformers.fp32"
    assert ceiling in document["notes"]


def test_where_bf16_is_slower_nobody_computes_in_it():
    names = [*candidates("fp32"), *limits("fp32")]
    assert names == [
        "fedgpt2",
        "transformers.fp32",
        "transformers.sdpa.fp32",
        "transformers.sdpa.fp32.malloc",
        "limit.fp32",
    ]


class _Nothing:
    def __init__(self, value):
        self.value = value

    def __enter__(self):
        return self.value

    def __exit__(self, *_):
        return None


@pytest.mark.parametrize("settings", [{"tokens": 63}, {"preset": "huge"}])
def test_bad_settings_are_refused(settings):
    with pytest.raises(UsageError):
        run(ComputeBenchSettings(**{"preset": "tiny", "repeats": 1, **settings}))


def test_without_transformers_it_says_how_to_get_it(monkeypatch):
    monkeypatch.setattr(importlib.util, "find_spec", lambda _name: None)
    with pytest.raises(UsageError, match="pip install 'transformers"):
        run(ComputeBenchSettings("tiny"))
