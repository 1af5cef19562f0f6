"""Whole runs with streaming local steps, on emulated links."""

from itertools import pairwise

import pytest

from fedgpt2.data.corpus import Corpus
from fedgpt2.errors import UsageError
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.setting_fields import auto
from fedgpt2.tools.simulate.program import simulate
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.plan.forecast import Exchange
from fedgpt2.validator.plan.workload import Workload

SPEED = 400.0  # tokens a second, after scaling
LINK = {"speed": 1000 * SPEED, "down": 500.0, "up": 100.0, "delay": 10.0, "pause": 0.1, "scale": 1000.0}
AUDITED = {"rule": "verified", "tokens": auto(0), "memory": 8}


class Told(Observer):
    def __init__(self):
        self.records, self.notices = [], []

    def round_done(self, record):
        self.records.append(record)

    def notice(self, line):
        self.notices.append(line)


@pytest.fixture
def run(small):
    def simulated(emulate=(), run=(), told=None, **changes):
        told = told or Told()
        usual = {
            "miners": 2,
            "rounds": 0,
            "tokens": 3000,
            "model": {"preset": "1x1x16x16x257"},
            "data": {"windows": auto(2), "max_pages": 0},
            "optimizer": {"name": "muon", "batch": 192, "lr": 0.03},
            "ranking": {"rule": "off"},
            "round": {"streaming": "on", "min_miners": changes.get("miners", 2)},  # so short a run needs few
            "emulate": LINK | dict(emulate),
            "run": {"eval_every": 1000, "eval_windows": 16} | dict(run),
        }
        told.result = simulate(small(**usual | changes), told)
        return told

    return simulated


def length(record):
    return max(miner.seconds for miner in record.miners) + LINK["pause"]


@pytest.mark.slow
def test_miners_on_slow_links_learn_without_a_pause(run):
    told = run(tokens=10_000, round={"streaming": "planned"})
    first, *later = told.records
    assert not first.plan.streaming
    assert all(record.plan.streaming for record in later)
    count = later[0].plan.streaming.fragments
    assert {record.plan.streaming.fragment for record in later[:count]} == set(range(count))
    for before, record in pairwise(later):
        assert {miner.hotkey: miner.tokens for miner in record.miners} == before.plan.streaming.next_tokens
    steady = later[4:-1]
    assert sum(each.tokens for each in steady) / 2 / SPEED > 0.95 * sum(map(length, steady))
    assert told.result.final_val_loss < first.initial_val_loss - 1.5
    assert 10_000 <= told.result.board.tokens < 10_100
    assert 0 < later[-1].learning_rate < max(record.learning_rate for record in later) <= 0.03
    exchanges = [Exchange.of(record.plan.streaming) for record in later]
    assert len(set(exchanges[1:-1])) == 1  # the first was chosen before the round trips were known
    assert later[-1].plan.streaming.is_closing
    assert sum("fragments" in line for line in told.notices) == 1


@pytest.mark.slow(ci=False)
def test_each_miner_does_the_work_of_its_speed_and_is_weighted_by_it(run):
    told = run(miners=3, emulate={"speeds": ("0.5", "1", "2")}, ranking=AUDITED, tokens=6000)
    late = sorted(told.records[-3].miners, key=lambda miner: miner.tokens)
    assert [miner.tokens / late[0].tokens for miner in late] == pytest.approx([1, 2, 4], rel=0.25)
    usual = sorted(miner.norm for miner in late)[1]  # longer changes are clipped to it
    by_work = [miner.tokens / told.records[-3].tokens * min(1.0, usual / miner.norm) for miner in late]
    assert [miner.weight for miner in late] == pytest.approx(by_work, abs=0.01)


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("order", ["by_slots", "by_epochs"])
def test_each_miner_is_paid_by_its_speed(run, request, order, seed):
    if order == "by_slots":
        request.getfixturevalue(order)
    told = run(miners=3, emulate={"speeds": ("0.5", "1", "2")}, ranking=AUDITED, tokens=6000, run={"seed": seed})
    assert sum(miner.work.total for miner in told.records[-1].miners) == sum(each.tokens for each in told.records)
    late = sorted(told.records[-3].miners, key=lambda miner: miner.tokens)
    assert [miner.pay for miner in late] == pytest.approx([1 / 7, 2 / 7, 4 / 7], abs=0.06)


def test_the_drift_of_the_fastest_miner_does_not_shrink_its_orders(run, by_slots):
    """Its cheap checks seem to cover less of the text, which must not put it on probation."""
    told = run(miners=3, emulate={"speeds": ("0.5", "1", "2")}, ranking=AUDITED, tokens=0, rounds=11, run={"seed": 1})
    largest = [max(miner.tokens for miner in record.miners) for record in told.records]
    assert largest == sorted(largest)
    assert largest[-1] >= 4 * min(miner.tokens for miner in told.records[-1].miners)


@pytest.mark.slow
def test_miners_that_lack_text_for_a_whole_round_are_not_taken_to_be_faster(run, by_slots, monkeypatch):
    assign = Corpus.assign
    monkeypatch.setattr(Corpus, "assign", lambda self, number, slot, n, *_: assign(self, number, slot, min(n, 3)))
    told = run(miners=4, tokens=1600)
    assert "text" in {record.plan.limit for record in told.records[3:]}
    assert all(len(record.miners) == 4 for record in told.records)
    assert told.records[-2].plan.forecast.alone == pytest.approx(told.records[1].plan.forecast.alone, rel=0.5)


@pytest.mark.slow
def test_miners_finish_the_order_that_they_have_begun_when_the_rounds_get_shorter(run, monkeypatch):
    told = Told()
    monkeypatch.setattr(Workload, "pause", property(lambda _: 2.0 if len(told.records) < 6 else LINK["pause"]))
    run(told=told, tokens=6500)
    periods = [record.plan.streaming.seconds for record in told.records[1:]]
    assert periods[4] > 3 * periods[5]
    for before, record in pairwise(told.records[1:]):
        assert {miner.hotkey: miner.tokens for miner in record.miners} == before.plan.streaming.next_tokens


@pytest.mark.slow
def test_a_miner_that_replaces_another_delays_only_the_round_of_its_first_answer(run, monkeypatch):
    told, present = Told(), Collector.present

    async def changing(self, at_least):
        first, second, third = await present(self, at_least)
        return [first, second] if len(told.records) < 8 else [first, third]

    monkeypatch.setattr(Collector, "present", changing)
    run(miners=3, told=told, round={"streaming": "on", "min_miners": 2})
    # The miner that stays has the whole batch during the download, so it is the time per token that must not grow.
    paces = [length(record) / record.miners[0].tokens for record in told.records]
    usual = paces[7]
    *others, longest = sorted(paces[8:-1])  # the last round exchanges all fragments
    assert all(record.plan.streaming for record in told.records[1:])
    assert max(others) < 1.3 * usual
    assert longest < 2.5 * usual
    assert len({miner.tokens for miner in told.records[-3].miners}) == 1


@pytest.mark.slow
def test_a_run_goes_on_from_its_checkpoint_with_and_without_streaming(run, tmp_path):
    folder, on = {"dir": str(tmp_path / "run")}, {"streaming": "on"}
    first = run(run=folder, round=on, rounds=6, tokens=0).records
    assert (tmp_path / "run" / "checkpoints" / "round-000006" / "velocity.safetensors").exists()
    second = run(run=folder, round=on, rounds=8, tokens=0).records
    third = run(run=folder, round={"streaming": "off"}, rounds=10, tokens=0).records
    records = first + second + third
    assert all(after.parent == before.model for before, after in pairwise(records))
    assert [bool(record.plan.streaming) for record in records] == [False] + [True] * 7 + [False] * 2
    assert not (tmp_path / "run" / "checkpoints" / "round-000010" / "velocity.safetensors").exists()


@pytest.mark.slow
@pytest.mark.parametrize("changes", [{"rounds": 3}, {"codec": {"gradient": "int8"}}])
def test_typed_settings_keep_the_gradients(run, changes):
    assert not any(
        record.plan.streaming or record.plan.forecast for record in run(tokens=400, round={}, **changes).records
    )


@pytest.mark.slow
def test_the_validators_link_is_shared_unless_it_has_a_mirror(run):
    def download(**more):
        first = run(tokens=200, emulate=more).records[0].miners[0]
        return first.sent - 3 * first.round_trip

    alone = download()
    assert download(validator_up=250.0) == pytest.approx(4 * alone, rel=0.01)
    assert download(validator_up=250.0, mirror=True) == pytest.approx(3 * alone, rel=0.01)


@pytest.mark.slow(ci=False)
def test_attackers_with_an_honest_log_take_part_and_lose_their_weight(run):
    told = run(miners=4, attack="sign_flip_logged", byzantine=1, ranking=AUDITED, tokens=4000)
    hostile = next(miner for miner in told.result.miners if miner.hostile)
    assert all(len(record.miners) == 4 and record.plan.streaming for record in told.records[1:8])
    assert hostile.weight < 0.05


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "advice"),
    [
        ({"round": {"streaming": "yes"}}, "planned, on, off"),
        ({"round": {"streaming": "on"}, "optimizer": {"name": "sgd"}}, "--optimizer.name"),
        ({"emulate": {"speeds": ("0",)}}, "--emulate.speeds"),
    ],
)
def test_wrong_settings_are_refused(run, changes, advice):
    with pytest.raises(UsageError, match=advice):
        run(**changes)
