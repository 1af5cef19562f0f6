"""When gradients go the fast way, and the fallback. Stand-ins play the trial and the compiled kernels."""

import threading

import numpy as np
import pytest
import torch

from fedgpt2.batch import Batch
from fedgpt2.config import Gradient
from fedgpt2.errors import Reason, Refused, UsageError
from fedgpt2.model.gpt2 import GPT2, initialise
from fedgpt2.model.network import Kernels
from fedgpt2.training.gradient import fast_way, fast_way_stages
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.fast_way import MOST_TRIALS, FastWay
from fedgpt2.training.gradient.fast_way_trial import Verdict
from fedgpt2.training.gradient.registry import build
from fedgpt2.training.gradient.sketch import Sketcher
from fedgpt2.types import ModelShape
from tests.support.packed_conversations import packed, unequal
from tests.support.trials import decide_trials

CPU = torch.device("cpu")
SHAPE = ModelShape(n_layer=2, n_head=2, n_embd=8, block_size=16, vocab_size=300)
CROWDED = Verdict("CUDA out of memory", lacks_room=True)
WINDOWS = np.random.default_rng(0).integers(0, SHAPE.vocab_size, (5, 9))


def gradient(strategy, windows=WINDOWS, stop=None, shape=SHAPE):
    model = GPT2(shape, initialise(shape, 0))
    out = model.weights.empty_like()
    strategy(model, windows, out=out, stop=stop or threading.Event())
    return out.flat


def plain():
    return gradient(Exact(2, "fp32"))


class Miner:
    """A strategy with what it has said, and the stage of each block that it has run in the fast way."""

    def __init__(self, monkeypatch):
        self.said, self.stages = [], []
        self.before_block = lambda _stage: None
        self.verdicts, self.requests = decide_trials(monkeypatch.setattr)
        self.exact = Exact(2, "fp32", FastWay(always=False), self.said.append)
        monkeypatch.setattr(fast_way, "kernels_of", self._kernels)

    def _kernels(self, stage):
        def block(module, x, **context):
            self.before_block(stage)
            self.stages.append(stage)
            return module(x, **context)

        return Kernels(block, None)

    def ways(self):
        """Compute a gradient, check it, and return the stages that have taken part."""
        self.stages.clear()
        torch.testing.assert_close(gradient(self.exact), plain())
        return set(self.stages)


@pytest.fixture
def miner(monkeypatch):
    return Miner(monkeypatch)


def test_training_begins_in_eager_mode_and_takes_each_stage_once_it_has_passed(miner):
    assert miner.ways() == set()
    miner.verdicts["packed"] = ""
    assert miner.ways() == {"packed"}
    miner.verdicts["compiled"] = ""
    assert miner.ways() == miner.ways() == {"compiled"}
    assert [line.partition(":")[0] for line in miner.said[1:]] == ["the fast step is used", "torch.compile is used"]
    assert [each.stage for each in miner.requests] == ["packed", "compiled"]


def test_both_trials_begin_at_once_and_a_stage_waits_for_the_one_before(miner):
    miner.verdicts["compiled"] = ""
    assert miner.ways() == set()
    assert len(miner.requests) == 2
    miner.verdicts["packed"] = "wrong"
    assert miner.ways() == set()


def test_the_tally_has_the_lowest_stage_since_it_was_last_taken(miner):
    miner.ways()
    miner.verdicts.update(packed="", compiled="")
    miner.ways()
    assert miner.exact.tally.take() == ("eager", 0.0)
    assert miner.exact.tally.take() is None
    miner.ways()
    assert miner.exact.tally.take() == ("compiled", 0.0)


@pytest.mark.parametrize(
    ("verdicts", "ways"), [({"packed": "wrong"}, set()), ({"packed": "", "compiled": "wrong"}, {"packed"})]
)
def test_a_stage_with_a_fault_is_not_used_and_said_once(miner, verdicts, ways):
    miner.verdicts.update(verdicts)
    assert miner.ways() == miner.ways() == ways
    assert sum(line.endswith("is not used: wrong") for line in miner.said) == 1


@pytest.mark.parametrize(("broken", "ways"), [({"compiled"}, {"packed"}), ({"compiled", "packed"}, set())])
def test_kernels_that_fail_after_the_trial_cost_no_gradient(miner, broken, ways):
    def fail(stage):
        if stage in broken:
            raise RuntimeError("Cannot find a working triton installation.\nMore lines")

    miner.verdicts.update(packed="", compiled="")
    miner.before_block = fail
    assert miner.ways() == miner.ways() == ways
    assert sum(
        line.endswith("no longer used: Cannot find a working triton installation.") for line in miner.said
    ) == len(broken)


def test_a_lack_of_memory_halves_the_passes_and_at_last_ends_the_fast_way(miner):
    def fail(_stage):
        raise torch.OutOfMemoryError("CUDA out of memory")

    miner.verdicts.update(packed="", compiled="")
    miner.before_block = fail
    assert miner.ways() == set()
    assert "halved to 8 tokens" in miner.said[-2]
    assert "no longer used" in miner.said[-1]


@pytest.mark.parametrize("lacking", [["packed"], ["compiled"], ["packed", "compiled"]])
def test_a_trial_without_room_is_repeated_in_the_run_when_no_other_is_left(miner, monkeypatch, lacking):
    repeated = []
    monkeypatch.setattr(fast_way_stages, "try_here", lambda request: repeated.append(request.stage) or Verdict(""))
    verdicts = {stage: CROWDED if stage in lacking else "" for stage in ("packed", "compiled")}
    miner.verdicts["packed"] = verdicts["packed"]
    miner.ways()
    assert not repeated
    miner.verdicts.update(verdicts)
    assert miner.ways() == {"compiled"}
    assert repeated == lacking


def test_a_trial_is_repeated_only_once(miner, monkeypatch):
    monkeypatch.setattr(fast_way_stages, "try_here", lambda _request: CROWDED)
    miner.verdicts.update(packed=CROWDED, compiled=CROWDED)
    assert miner.ways() == miner.ways() == set()
    assert miner.said[-1] == f"the fast step is not used: {CROWDED.fault}"


def test_a_short_rest_of_a_run_is_not_compiled(miner):
    miner.verdicts.update(packed="", compiled="")
    model = GPT2(SHAPE, initialise(SHAPE, 0))
    miner.exact.queue(model, model.weights.empty_like(), threading.Event(), tokens_left=40.0)(Batch(WINDOWS))
    assert set(miner.stages) == {"packed"}
    assert "ends too soon" in miner.said[-1]


def test_a_gradient_is_cancelled_after_the_pass_in_progress(miner):
    stop = threading.Event()
    miner.verdicts["packed"] = ""
    miner.before_block = lambda _stage: stop.set()
    with pytest.raises(Refused) as refusal:
        gradient(miner.exact, stop=stop)
    assert refusal.value.reason is Reason.CANCELLED
    assert len(miner.stages) == SHAPE.n_layer


def test_other_lengths_need_no_trial_and_changing_models_end_the_trials(miner):
    miner.verdicts["packed"] = ""
    for length in (5, 9, 2):
        torch.testing.assert_close(*(gradient(each, WINDOWS[:, :length]) for each in (miner.exact, Exact(2, "fp32"))))
    assert len({each.shape for each in miner.requests}) == len(miner.requests) / 2 == 1
    for layers in range(3, 9):
        gradient(miner.exact, shape=ModelShape(layers, 2, 8, 16, 300))
    assert len(miner.requests) == 2 * MOST_TRIALS
    assert sum("further models" in line for line in miner.said) == 1


def test_the_parts_of_a_work_log_have_the_sketches_of_eager_mode(miner):
    miner.verdicts["packed"] = ""
    model = GPT2(SHAPE, initialise(SHAPE, 0))
    pieces = unequal(16).split([1, 2, 3])
    fast, wanted = (
        each.sketched(model, pieces, Sketcher("0" * 64, 1), out=model.weights.empty_like(), stop=threading.Event())
        for each in (miner.exact, Exact(2, "fp32"))
    )
    assert miner.stages
    assert fast[0].loss == pytest.approx(wanted[0].loss)
    torch.testing.assert_close(fast[1], wanted[1])


@pytest.mark.parametrize("rows", [[0, 1, 2], [1]])
def test_a_long_sequence_gets_a_pass_of_its_own(miner, rows):
    miner.verdicts["packed"] = ""
    batch = packed([[(2, 2)], [(9, 7)], [(1, 2), (1, 1)]], 16).with_usual(4)[rows]
    torch.testing.assert_close(gradient(miner.exact, batch), gradient(Exact(2, "fp32"), batch))
    assert len(miner.stages) == min(2, len(rows)) * SHAPE.n_layer


def test_auto_tries_only_on_cuda():
    tried = {
        (setting, device): FastWay.build(Gradient(compile=setting), torch.device(device)) is not None
        for setting in ("auto", "on", "off")
        for device in ("cpu", "cuda", "mps")
    }
    assert {key for key in tried if tried[key]} == {("auto", "cuda"), ("on", "cpu"), ("on", "cuda"), ("on", "mps")}
    with pytest.raises(UsageError, match="compile yes: one of auto, on, off"):
        build(Gradient(compile="yes"), CPU)
