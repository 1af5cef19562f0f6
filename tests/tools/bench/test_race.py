"""The parts of the race that need no machines."""

import json
import re
import shutil
from dataclasses import replace

import pytest
import torch

from benchmarks import ROOT
from benchmarks.race import RaceError
from benchmarks.race.curves import Point, next_to_score, time_to
from benchmarks.race.heats import JOBS, stages
from benchmarks.race.inputs import prepare_text
from benchmarks.race.report import report
from benchmarks.race.rivals.muon import Muon
from benchmarks.race.rounds import Profile, Span, profile_of, spans_of, tokens_by_minute
from benchmarks.race.rules import recipe_for, speedup, time_limit
from benchmarks.race.table import read_rows, store_row
from benchmarks.race.watching import Watcher
from fedgpt2.protocol.round_record import Gain, PhaseSeconds
from tests.support.race import ALONE, DDP, PAIR, row, with_goal
from tests.support.records import round_record


@pytest.mark.parametrize(("goal", "seconds"), [(4.75, 150), (4.0, 300), (6.0, 100), (3.9, None)])
def test_a_time_is_interpolated_but_never_extrapolated(goal, seconds):
    assert time_to([Point(100, 1, 5.0), Point(120, 2), Point(300, 3, 4.0)], goal) == seconds


@pytest.mark.parametrize(("arrival", "most"), [(25, 1), (18.5, 4), (15.5, 4), (10.5, 6), (0.5, 11)])
def test_few_points_enclose_the_goal(arrival, most):
    curve = [Point(index, index) for index in range(20)]
    scored = []
    while (index := next_to_score(curve, -arrival)) is not None:
        curve[index] = Point(index, index, -index)
        scored.append(index)
    assert len(scored) <= most
    assert arrival > 19 or {int(arrival), int(arrival) + 1} <= set(scored)


def test_minutes_share_a_round_and_only_whole_ones_count():
    assert tokens_by_minute([Span(30, 70, 400), Span(110, 130, 100)], 179.9) == [300, 150]


def test_a_late_record_does_not_move_its_round():
    records = [round_record(number, tokens=1, seconds=PhaseSeconds(total=10)) for number in (1, 2, 3)]
    assert [span.end for span in spans_of(records, [20, 48, 50])] == [20, 40, 50]


def test_the_profile_leaves_out_the_closing_round():
    usual = PhaseSeconds(total=50, wait=40, rank_wait=4, checkpoint_wait=1, gate=2)
    records = [
        round_record(1, tokens=400, seconds=usual, gain=Gain(throughput=1.8, token_factor=1.2)),
        round_record(2, tokens=400, seconds=PhaseSeconds(total=9, rank_wait=9)),
    ]
    assert profile_of(records, [70, 79], stopped=65) == Profile([320], speed=10, checks=0.1, gate=0.04, screen=1.5)


def test_the_report_judges_a_group_that_arrived():
    rows = with_goal(row(PAIR, {700: 4.1, 800: 3.9}, minutes=[10, 90, 180]), row(DDP, {1000: 4.25}))
    cells = set(re.split(r" *\| *", report(rows, {PAIR: 1.5})))
    assert {"750", "2.00", "1.6: holds", "ddp, 1.25 at its last loss: holds", "1.50 (-25%): MISSED"} <= cells
    assert {"5.0%: MISSED", "0.90: MISSED", "0.20 0.90 1.80"} <= cells
    assert time_limit(DDP, rows) == pytest.approx(1.25 * 750)


def test_a_group_that_did_not_arrive_misses_its_target_at_any_speed():
    text = report(with_goal(row(PAIR, {500: 4.5})), {})
    assert "did not arrive" in text
    assert "2.00 at its last loss | 1.6: MISSED" in text


def test_a_loss_above_the_single_curve_gives_no_speedup():
    pair = row(PAIR, {100: 6.0})
    assert speedup(pair, with_goal(pair)) is None


def test_an_unscored_run_without_a_goal_is_not_judged():
    assert "did not arrive" not in report({PAIR: row(PAIR, {100: None})}, {})


def test_a_final_takes_the_recipe_of_the_best_trial():
    losses = zip(DDP.trials, (5.0, 4.0, None), strict=True)
    rows = {trial: row(trial, {300: loss}, recipe=recipe_for(trial, {})) for trial, loss in losses}
    assert recipe_for(DDP, rows) == recipe_for(DDP.trials[1], {})
    with pytest.raises(RaceError, match="--trial"):
        recipe_for(DDP, {})


def test_each_stage_needs_only_earlier_ones():
    rows = {}
    for stage in stages(JOBS):
        earlier = dict(rows)
        for heat in stage:
            recipe = None if heat.is_ours else recipe_for(heat, earlier)
            rows[heat] = row(heat, {time_limit(heat, earlier): 4.0}, recipe=recipe)
    assert len({heat.name for heat in rows}) == 38


def test_the_table_keeps_all_runs_and_gives_the_newest_on_a_text(tmp_path):
    table = tmp_path / "race.jsonl"
    newest = replace(row(ALONE, {20: 4.0}), folder="again")
    for each in (row(ALONE, {10: None}), newest, row(ALONE, {10: 5.0}), replace(newest, folder="b", text="other")):
        store_row(table, each)
    assert read_rows(table, "dictionary") == {ALONE: newest}
    assert len(table.read_text().splitlines()) == 3


def test_a_run_keeps_its_goal_when_train_alone_is_repeated_on_a_slower_day(tmp_path):
    table = tmp_path / "race.jsonl"
    first_day = [row(ALONE, {500: 5.0, 1500: 4.0}), row(DDP, {1000: 4.0}), row(PAIR, {1000: 4.0})]
    second_day = [row(ALONE, {750: 5.0, 1500: 4.5}), row(PAIR, {750: 4.5})]
    third_day = [row(ALONE, {1500: 4.8})]
    for number, each in enumerate(first_day + second_day + third_day):
        store_row(table, replace(each, folder=str(number)))
    rows = read_rows(table, "dictionary")
    assert {heat: speedup(each, rows) for heat, each in rows.items()} == {ALONE: 1, DDP: 1.5, PAIR: 2}

    stored = list(map(json.loads, table.read_text().splitlines()))
    store_row(table, rows[DDP])
    assert list(map(json.loads, table.read_text().splitlines())) == stored


def test_kept_weights_outlive_their_checkpoint(tmp_path):
    watcher = Watcher(tmp_path / "run", tmp_path / "kept", interval=60)
    names = ("model.safetensors", "broadcast.safetensors", "average.safetensors")
    for number, seconds in enumerate([10, 50, 70], 1):
        checkpoint = tmp_path / "run" / "checkpoints" / f"round-{number:06}"
        checkpoint.mkdir(parents=True)
        for name in (*names, "manifest.json"):
            (checkpoint / name).write_text(json.dumps(dict.fromkeys(names)))
        watcher.note_checkpoint(seconds)
        watcher.note_checkpoint(seconds + 15)
        shutil.rmtree(checkpoint)
    assert [(kept.seconds, kept.round) for kept in watcher.kept] == [(10, 1), (70, 3)]
    assert watcher.kept[0].weights(averaged=True).stem == "average"
    assert watcher.kept[0].weights(averaged=False).stem == "broadcast"


def test_the_test_text_is_not_trained_on(tmp_path):
    source = tmp_path / "mine.txt"
    source.write_text("\n\n".join(f"<{number:0100}>" for number in range(3000)))
    text = prepare_text(source, tmp_path)
    assert not set(text.train.read_text().split()) & set(text.test.read_text().split())


@pytest.mark.slow
def test_the_rivals_muon_is_that_of_torch():
    generator = torch.Generator().manual_seed(0)
    exact = torch.zeros(24, 8)
    rounded = torch.zeros(24, 8)
    settings = {"lr": 0.1, "momentum": 0.8, "weight_decay": 0.1}
    optimizers = [Muon([exact], **settings), torch.optim.Muon([rounded], **settings, adjust_lr_fn="match_rms_adamw")]
    for _ in range(3):
        exact.grad = rounded.grad = torch.randn(24, 8, generator=generator)
        for optimizer in optimizers:
            optimizer.step()
    assert (exact - rounded).norm() < 0.05 * rounded.norm()


def test_the_rivals_import_nothing_of_ours():
    for path in (ROOT / "benchmarks" / "race" / "rivals").glob("*.py"):
        assert not re.search(r"(from|import) (fedgpt2|benchmarks(?!\.race\.rivals))", path.read_text()), path
