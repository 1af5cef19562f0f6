"""Whole simulations under the default ranking rule: `tiny` on real text, where audits work well."""

from contextlib import closing
from dataclasses import replace

import pytest
import torch

from fedgpt2.config import Ranking
from fedgpt2.data.corpus import Corpus
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.ledger.receipts import receipts_of
from fedgpt2.tools.simulate.program import simulate
from fedgpt2.validator.ranking.replay import differences, replay

pytestmark = pytest.mark.gpt2_vocabulary

LONG = pytest.mark.slow(ci=False)


class Records(Observer):
    def __init__(self):
        self.rounds = []

    def round_done(self, record):
        self.rounds.append(record)


@pytest.fixture
def run(small):
    """`run(miners=2, ...)`: the hostile miners' records of the last round, the honest ones', and all rounds."""

    def simulated(behaviours=None, **changes):
        text = {"source": "sample", "windows": 4, "seq_len": 32}
        config = small(data=text, ranking=Ranking(), run={"eval_every": 99, "eval_windows": 1, "score_windows": 1})
        config = replace(config, gradient=replace(config.gradient, log="off"))  # test_work_logs.py has the others
        groups = {name: replace(getattr(config, name), **of) for name, of in changes.items() if isinstance(of, dict)}
        seen = Records()
        result = simulate(replace(config, **changes | groups), seen, behaviours=behaviours or {})
        last = {miner.hotkey: miner for miner in seen.rounds[-1].miners}
        sides = ([last[each.hotkey] for each in result.miners if each.hostile is side] for side in (True, False))
        return *sides, seen.rounds

    return simulated


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize("miners", [1, 2])
def test_one_miner_and_two_are_paid_in_full(run, miners):
    _, honest, _ = run(miners=miners, rounds=2)
    assert [(miner.pay, miner.work.paid, miner.work.tokens) for miner in honest] == [(1 / miners, 1.0, 256)] * miners


@pytest.mark.slow
@pytest.mark.parametrize("attack", ["half_windows", pytest.param("half_tokens", marks=LONG)])
def test_half_of_the_work_gets_about_half_of_the_pay_and_less_weight(run, attack):
    (hostile,), (honest,), rounds = run(miners=2, byzantine=1, attack=attack, rounds=6)
    assert honest.work.paid == 1.0
    assert hostile.pay / honest.pay == pytest.approx(0.5, abs=0.12)
    # nobody has weight in a round whose step the loss gate refuses
    stepped = [record for record in rounds if record.applied]
    weights = {miner.hotkey: miner.weight for miner in stepped[-1].miners}
    assert weights[hostile.hotkey] < 0.65 * weights[honest.hotkey]


@pytest.mark.slow(ci=False)
def test_a_part_of_each_sequence_does_not_pass_for_a_whole_span(run):
    def quarter(task):
        return task.gradient(task.weights, task.windows[:, :17])

    lossy = {"model": {"preset": "2x2x64x64x512"}, "codec": {"gradient": "int8"}}
    _, miners, _ = run({0: quarter}, miners=2, rounds=8, data={"windows": 12, "seq_len": 64}, **lossy)
    lazy, honest = sorted(miner.work.paid for miner in miners)
    assert lazy == pytest.approx(0.25, abs=0.07)
    assert honest == 1.0


@pytest.mark.slow
@pytest.mark.parametrize(
    "attack",
    [
        "forged_embeddings",
        "copy_noise",
        *(pytest.param(name, marks=LONG) for name in ("gaussian", "wrong_data", "copy")),
    ],
)
def test_a_free_rider_gets_neither_pay_nor_weight_and_takes_none_from_others(run, attack):
    (hostile,), honest, _ = run(miners=3, byzantine=1, attack=attack, rounds=4)
    assert (hostile.pay, hostile.weight) == (0.0, 0.0)
    assert hostile.unpaid
    assert [miner.pay for miner in honest] == [0.5, 0.5]


@pytest.mark.slow
def test_who_works_once_and_then_replays_is_paid_for_that_round(run):
    (hostile,), honest, rounds = run(miners=3, byzantine=1, attack="replay_aggregate", rounds=5)
    for record in rounds[3:]:  # three audits have found no work by then
        pay = {miner.hotkey: miner.pay for miner in record.miners}
        assert pay[hostile.hotkey] / pay[honest[0].hotkey] == pytest.approx(1 / record.round, abs=0.01)
    assert hostile.weight == 0.0  # an audit decides the weight of the next round


@LONG
@pytest.mark.parametrize(
    "attack", ["early_stop", "small_model", "late_shirk", "backdoor", "backdoor_quiet", "bias", "shared_indices"]
)
def test_beside_an_attack_that_does_work_honest_miners_are_paid_in_full(run, attack):
    (hostile,), honest, _ = run(miners=3, byzantine=1, attack=attack, rounds=2)
    assert hostile.admitted
    assert [miner.work.paid for miner in honest] == [1.0, 1.0]


@pytest.mark.slow
def test_a_quiet_backdoor_has_no_weight_from_the_first_round_on(run):
    (hostile,), honest, rounds = run(miners=4, byzantine=1, attack="backdoor_quiet", rounds=2)
    assert not any(miner.weight for record in rounds for miner in record.miners if miner.hotkey == hostile.hotkey)
    assert all(miner.weight for miner in honest)


@pytest.mark.slow
def test_audits_in_several_groups_find_the_same_work(run, monkeypatch):
    monkeypatch.setattr("fedgpt2.validator.audit.traces._TOGETHER", 1)
    (hostile,), honest, _ = run(miners=3, byzantine=1, attack="wrong_data", rounds=2)
    assert [miner.work.paid for miner in (hostile, *honest)] == [0.0, 1.0, 1.0]


@pytest.mark.slow
def test_training_on_a_rivals_text_does_not_lower_its_pay(run):
    (hostile,), (victim,), _ = run(miners=2, byzantine=1, attack="frame", rounds=3)
    assert victim.work.paid == 1.0
    assert victim.pay >= hostile.pay


@pytest.mark.slow
def test_a_miners_trace_does_not_depend_on_what_others_send(run, monkeypatch):
    monkeypatch.setattr("fedgpt2.validator.audit.round_seed.RoundSeed.for_audits", lambda seed: 5)
    picks = Corpus.score_picks
    monkeypatch.setattr(Corpus, "score_picks", lambda self, key, number, _, count: picks(self, key, number, (), count))
    traces = []
    for attack in ("frame", "copy_noise"):
        _, honest, (record,) = run(miners=2, byzantine=1, attack=attack, rounds=1)
        traces.append({trace.hotkey: trace for trace in record.evidence.traces})
    victim = honest[0].hotkey
    assert traces[0][victim] == traces[1][victim]
    assert traces[0] != traces[1]


@pytest.mark.slow
def test_zero_denormal_and_huge_contributions_are_audited_like_any(run):
    def filled(value):
        return lambda task: torch.full_like(task.weights, value)

    behaviours = dict(enumerate(map(filled, (0.0, 1e-42, 1e18))))
    _, miners, rounds = run(behaviours, miners=5, rounds=2, limits={"gradient_norm": 1e30})
    assert [miner.status for miner in miners] == ["admitted"] * 5
    assert [miner.pay for miner in miners] == [0.0, 0.0, 0.0, 0.5, 0.5]
    assert [len(record.evidence.traces) for record in rounds] == [5, 5]


@pytest.mark.slow
@pytest.mark.parametrize("audits", [0, 1])
def test_as_many_are_audited_as_asked_and_without_audits_all_are_paid(run, audits):
    _, miners, (record,) = run(miners=2, rounds=1, ranking={"audits": audits})
    assert len(record.evidence.traces) == audits
    assert sorted(miner.pay for miner in miners) == ([0.0, 1.0] if audits else [0.5, 0.5])


@pytest.mark.slow
@pytest.mark.parametrize("tokens", [32, pytest.param(200, marks=LONG)])
def test_audits_use_the_tokens_that_they_are_given(run, tokens):
    *_, (record,) = run(miners=2, rounds=1, ranking={"tokens": tokens})
    assert 0.5 * tokens <= sum(trace.spans * trace.span for trace in record.evidence.traces) <= tokens


@pytest.mark.slow
def test_the_ledger_replays_exactly_and_receipts_explain_the_pay(run, tmp_path):
    (hostile,), (honest,), live = run(miners=2, byzantine=1, attack="gaussian", rounds=2, run={"dir": str(tmp_path)})
    with closing(Ledger(tmp_path / "ledger.sqlite", reading=True)) as ledger:
        records = list(ledger.records())
        receipts = receipts_of(records[-1], "ab" * 32, honest.hotkey, ledger.head)
    assert [ranked for _, ranked in replay(records)] == records
    assert differences(live, records) == []
    told = {receipt.receiver: receipt.detail for receipt in receipts}
    for part in ("256 tokens verified", "100.0% of the pay"):
        assert part in told[honest.hotkey]
    assert hostile.unpaid in told[hostile.hotkey]
