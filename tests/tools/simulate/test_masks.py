"""Runs on packed conversations: the step is that of one batch, and masks cost honest miners nothing."""

import json

import numpy as np
import pytest

import fedgpt2
from fedgpt2.batch import Batch
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.embedded_corpus import SampleSource
from fedgpt2.data.page_source import Pool
from fedgpt2.model.network import build_network, random_weights
from fedgpt2.run import checkpoints
from fedgpt2.tools.simulate.attacks.base import with_marks
from fedgpt2.tools.simulate.honest_miners import as_asked
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.validator.ranking.verified.log_checks import exact_share
from tests.support.packed_conversations import error, gradient_of, unequal
from tests.tools.simulate.test_streaming import LINK, Told

LONG = pytest.mark.slow(ci=False)
SEQ_LEN = 96
STREAMING = {
    "rounds": 0,
    "tokens": 8000,
    "optimizer": {"batch": 1536},
    "emulate": LINK,
    "round": {"streaming": "on", "min_miners": 4},
}


def label(number):
    return "no" if number % 2 else "yes"


def letters(number):
    return "".join(np.random.default_rng(number).choice(list("abcdefghijklmnopqrstuvwxyz"), 20 + number % 40))


@pytest.fixture
def run(tmp_path, short_samples):
    """Simulate on questions about numbers, each with `answer(number)`."""

    def simulated(answer, seed=None, **changes):
        turns = [
            [{"role": "user", "content": f"{i}?"}, {"role": "assistant", "content": answer(i)}] for i in range(400)
        ]
        file = tmp_path / "chat.jsonl"
        file.write_text("\n".join(json.dumps({"messages": each}) for each in turns))
        usual = {
            "miners": 4,
            "model": {"preset": f"1x1x32x{SEQ_LEN}", "vocabulary": 257},
            "data": {"source": str(file), "cache": str(tmp_path)} | ({} if "tokens" in changes else {"windows": 4}),
            "gradient": {"precision": "fp32"},
            "run": {"dir": tmp_path / "run", "threads": 1, "eval_every": 99, "eval_windows": 2},
        }
        if seed is not None:
            usual["run"] |= {"dir": tmp_path / f"run-{seed}", "seed": seed}
        told = Told()
        told.result = fedgpt2.run_simulation(observer=told, **usual | changes)
        return told

    return simulated


def paid(told, *, hostile=False):
    """The share of each miner's tokens that was verified."""
    hotkeys = [each.hotkey for each in told.result.miners if each.hostile == hostile]
    rows = [[it for record in told.records for it in record.miners if it.hotkey == hotkey] for hotkey in hotkeys]
    return [own[-1].verified_tokens / sum(each.tokens for each in own) for own in rows]


@pytest.mark.slow
def test_miners_with_unequal_targets_are_one_big_batch(run, tmp_path, monkeypatch):
    batches = {}
    read = Corpus.batch
    monkeypatch.setattr(Corpus, "batch", lambda self, stated: batches.setdefault(stated.slot, read(self, stated)))
    sgd = {"name": "sgd", "lr": 0.3, "momentum": 0.0, "clip": 0.0, "weight_decay": 0.0, "warmup": 0}
    behaviours = {0: lambda task: as_asked(task)}  # a user's own, which handles only token ids
    told = run(letters, rounds=1, optimizer=sgd, aggregation={"rule": "mean", "gate": False}, behaviours=behaviours)

    (record,) = told.records
    assert len({batch.n_targets for batch in batches.values()}) > 1
    assert record.tokens == 16 * batches[0].seq_len
    shape = told.result.config.model.shape
    model = build_network(shape, random_weights(shape, told.result.config.run.seed))
    _, wanted = gradient_of(Exact(16, "fp32"), model, Batch.join([*batches.values()]))
    after = checkpoints.load(tmp_path / "run/checkpoints", checkpoints.checkpoint_name(1), shape.schema(), None).model
    for name, view in model.weights.views.items():
        view.sub_(after[name])
    assert error(model.weights.flat, record.lr * wanted.flat) < 1e-5


@pytest.mark.slow
@pytest.mark.parametrize("answer", [label, pytest.param(letters, marks=LONG)])
def test_checks_tell_all_work_from_half(run, answer):
    """A coin decides which parts the cheat skips, so it does half of the work only on average."""
    settings = {"rounds": 7, "byzantine": 1, "attack": "log_half_windows", "ranking": {"tokens": 10_000}}
    runs = [run(answer, seed=seed, **settings) for seed in range(3)]
    assert [paid(told) for told in runs] == [[1.0] * 3] * 3
    assert np.mean([paid(told, hostile=True) for told in runs]) <= 0.5


@LONG
def test_honest_one_word_answers_stay_useful_and_are_no_copies(run):
    told = run(label, rounds=40, ranking={"tokens": 10_000})
    assert paid(told) == [1.0] * 4
    assert all(len({each.cluster for each in record.miners}) == 4 for record in told.records[5:])


@LONG
def test_traces_tell_all_work_from_half(run):
    told = run(letters, rounds=16, byzantine=1, attack="half_windows", gradient={"precision": "fp32", "log": "off"})
    assert min(paid(told)) >= 0.95
    assert max(paid(told, hostile=True)) <= 0.7


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize(
    ("answer", "audits", "streams"),
    [(label, 4, False), (label, 0, True), (letters, 4, True)],
)
def test_a_run_streams_only_if_its_checks_stay_fair(run, answer, audits, streams):
    told = run(answer, ranking={"audits": audits}, **STREAMING)
    assert any(record.plan.streaming for record in told.records) is streams
    assert any("too short" in line for line in told.notices) is not streams
    assert streams or paid(told) == [1.0] * 4


@LONG
def test_streaming_on_sentences_tells_all_work_from_half(run):
    text = " ".join(SampleSource.load().texts[Pool.ASSIGN][:40])
    told = run(
        lambda i: text[60 * i :][: 40 + i % 20],
        byzantine=1,
        attack="log_half_windows",
        ranking={"tokens": 10_000},
        **STREAMING,
    )
    assert told.records[-1].plan.streaming
    assert min(paid(told)) >= 0.85  # in the first rounds from random weights, drift costs some pay on plain text too
    assert max(paid(told, hostile=True)) <= 0.5


@pytest.mark.parametrize(("cosine", "short", "passed"), [(0.9, True, True), (0.9, False, False), (0.8, True, False)])
def test_only_short_answers_get_more_room_for_rounding(cosine, short, passed):
    assert (exact_share(cosine, short_answers=short) == 1) is passed


@LONG
@pytest.mark.parametrize(
    "attack", ["tiny_batch", "wrong_data", "sybils_pool", "backdoor", "forged_embeddings", "log_quarter"]
)
def test_attacks_that_change_the_tokens_run(run, attack):
    assert paid(run(letters, rounds=2, byzantine=1, attack=attack)) == [1.0] * 3


def test_token_ids_get_back_the_masks_of_their_sequences():
    batch = unequal(16)
    other = np.ones((1, 9), np.int64)
    found = with_marks(np.concatenate([batch.tokens[[4, 0], :9], other]), [batch])
    assert found.tobytes() == Batch.join([batch[[4, 0]].prefix(8), Batch(other)]).tobytes()
