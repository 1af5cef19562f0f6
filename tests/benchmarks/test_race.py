"""The parts of the race that need no machines."""

import json
import re
import shutil
import signal
import time
from dataclasses import replace

import pytest
import torch

from benchmarks import ROOT
from benchmarks.race import RaceError
from benchmarks.race.commands import record
from benchmarks.race.curves import Point, next_to_score, time_to
from benchmarks.race.drift import Stretch
from benchmarks.race.heats import ALONE, Contestant
from benchmarks.race.inputs import prepare_text
from benchmarks.race.report import report
from benchmarks.race.rivals.muon import Muon
from benchmarks.race.rounds import Profile, Span, profile_of, spans_of, stop_cost, stretches_of, tokens_by_minute
from benchmarks.race.rules import speedup
from benchmarks.race.table import read_rows, store_row
from benchmarks.race.turns import TURN, taking_turns
from benchmarks.race.watching import Watcher
from fedgpt2.protocol.round_record import Gain, PhaseSeconds
from tests.support.race import PAIR, RIVAL, row, run
from tests.support.records import round_record


@pytest.mark.parametrize(("goal", "seconds"), [(4.75, 150), (4.0, 300), (6.0, 100), (3.9, None)])
def test_a_time_is_interpolated_but_never_extrapolated(goal, seconds):
    assert time_to([Point(100, 1, 5.0), Point(120, 2), Point(300, 3, 4.0)], goal) == seconds


@pytest.mark.parametrize(("arrival", "most"), [(25, 1), (10.5, 3), (9.5, 3), (13.5, 6), (7.5, 5), (18.5, 10)])
def test_few_points_enclose_the_goal(arrival, most):
    curve = [Point(index, index) for index in range(20)]
    scored = []
    while (index := next_to_score(curve, -arrival, tokens=10)) is not None:
        curve[index] = Point(index, index, -index)
        scored.append(index)
    assert len(scored) <= most
    assert arrival > 19 or {int(arrival), int(arrival) + 1} <= set(scored)


def test_minutes_share_a_round_and_only_whole_ones_count():
    assert tokens_by_minute([Span(30, 70, 400, 40), Span(110, 130, 100, 20)], 179.9) == [300, 150]


def test_a_late_record_does_not_move_its_round():
    records = [round_record(number, tokens=1, seconds=PhaseSeconds(total=40)) for number in (1, 2, 3)]
    assert [span.end for span in spans_of(records, [20, 48, 50], share=0.25)] == [20, 40, 50]


def test_a_stop_costs_the_time_in_which_it_does_not_train_as_usual():
    rounds = [Span(start, start + 10, 100, 10) for start in range(0, 100, 10)]
    assert stop_cost(rounds, stopped=104, ended=111) == 7  # the round in progress was abandoned
    closing = Span(100, 115, 100, 10)
    assert stop_cost([*rounds, closing], stopped=96, ended=122) == pytest.approx(5 + 7)


def test_the_profile_is_that_of_a_whole_core_and_leaves_out_the_closing_round():
    usual = PhaseSeconds(total=100, wait=80, rank_wait=8, checkpoint_wait=2, gate=4)
    records = [
        round_record(1, tokens=400, seconds=usual, gain=Gain(throughput=1.8, token_factor=1.2)),
        round_record(2, tokens=400, seconds=PhaseSeconds(total=18, rank_wait=18)),
    ]
    expected = Profile([320], speed=10, checks=0.1, gate=0.04, screen=1.5, stretches=[])
    assert profile_of(records, [70, 79], stopped=65, share=0.5) == expected


def test_only_slow_computing_counts_as_drift():
    warming, usual, evaluating = Span(0, 20, 100, 20), Span(20, 40, 400, 20), Span(40, 90, 400, 20)
    stretches = stretches_of([warming, usual, evaluating, Span(90, 130, 400, 40)])
    assert [each.speed for each in stretches] == [20, 20, 10]


def test_a_computer_that_slows_down_after_an_arrival_does_not_raise_the_speedup():
    # In the first 300 of 900 seconds, the computer does half of all its work.
    heat = row(run(PAIR, {300: 4.0}), stretches=[Stretch(0, 300, 200), Stretch(300, 900, 100)])
    assert speedup(heat.runs[1], heat) == pytest.approx(2)


def test_the_report_judges_a_group_that_arrived():
    heat = row(run(PAIR, {400: 4.1, 500: 3.9}, minutes=[10, 90, 180]), run(RIVAL, {720: 4.0}))
    cells = set(re.split(r" *\| *", report(heat, [None, 1.5, None])))
    assert {"450", "2.000", "1.7: holds", "1.250: holds", "1.50 (-25%): MISSED"} <= cells
    assert {"5.0%: MISSED", "0.90: MISSED", "0.20 0.90 1.80"} <= cells


@pytest.mark.parametrize(("losses", "verdict"), [({900: 4.5}, "MISSED"), ({540: 4.0}, "tie"), ({560: 4.0}, "MISSED")])
def test_a_target_is_missed_by_more_than_a_tie(losses, verdict):
    assert f"1.7: {verdict}" in report(row(run(PAIR, losses)), [None, None])


def test_on_a_gpu_we_must_be_twice_as_soon_as_the_best_rival():
    ddp = replace(RIVAL, settings={"rival": "ddp"})
    heat = row(run(PAIR, {450: 4.0}), run(RIVAL, {900: 4.5}), run(ddp, {720: 4.0}))
    assert "1.250: holds" in report(heat, [None] * 4)
    assert "1.250: MISSED" in report(replace(heat, heat=replace(heat.heat, on_gpu=True)), [None] * 4)


def test_machines_take_turns_and_get_no_more_than_their_share():
    class Group:
        def send(self, number):
            if number == signal.SIGCONT:
                starts.append((self, time.monotonic(), set(running)))
                running.add(self)
            else:
                running.discard(self)

    starts, running = [], set()
    groups = [Group(), Group()]
    began = time.monotonic()
    with taking_turns(groups, share=0.25):
        while len(starts) < 4:
            time.sleep(0.01)
    assert [group for group, _, _ in starts[:4]] == groups * 2
    assert not any(others for _, _, others in starts)
    assert starts[2][1] - began >= TURN / 0.25


def test_single_machines_are_compared_at_the_higher_of_their_last_losses():
    heat = row(run(ALONE, {900: 4.1}))
    assert speedup(heat.runs[1], heat) == pytest.approx(840 / 900)


def test_an_unscored_run_is_not_judged():
    with pytest.raises(RaceError, match="score"):
        report(row(run(ALONE, {900: None})), [None, None])


@pytest.mark.parametrize("word", ["ours:1", "rival:4", "ours:2,seed=2,ms=40", f"ours:2,checkout={ROOT},FEDGPT2_A=b=c"])
def test_a_contestant_is_shown_as_it_was_typed(word):
    assert str(Contestant.parse(word)) == word


@pytest.mark.parametrize(
    "word", ["ours", "rival:1", "ours:3", "ours:2,ms=-1", "ours:2,sead=2", "rival:2,FEDGPT2_A=1", "ours:2,checkout=no"]
)
def test_a_wrong_contestant_is_refused(word):
    with pytest.raises(RaceError, match=word):
        Contestant.parse(word)


def test_only_groups_are_stopped_sooner():
    heat = replace(row().heat, group_minutes=10)
    assert [heat.seconds_of(each) for each in (ALONE, PAIR, RIVAL)] == [900, 600, 600]
    assert row().heat.seconds_of(PAIR) == 900


def test_the_table_keeps_the_heats_of_one_commit_for_each_job(tmp_path):
    table = tmp_path / "race.jsonl"
    first, second = row(run(PAIR, {450: 4.0})), replace(row(job="nano"), commit="def", date="2027-01-02")
    for each in (replace(row(), commit="old", date="2026-01-01"), row(), first, second):
        store_row(table, each)
    assert read_rows(table) == [first, second]


@pytest.mark.parametrize(
    "heat",
    [
        replace(row(), text="mine"),
        replace(row(), commit="abc-dirty"),
        replace(row(), heat=replace(row().heat, minutes=5)),
        row(run(replace(PAIR, checkout="old"), {450: 4.0})),
        row(run(replace(PAIR, settings={"FEDGPT2_A": "1"}), {450: 4.0})),
        row(run(PAIR, {450: None, 900: 3.5})),
        replace(row(run(PAIR, {600: 4.5})), heat=replace(row().heat, group_minutes=10)),
    ],
)
def test_only_a_scored_heat_by_the_rules_is_recorded(tmp_path, heat):
    table = tmp_path / "race.jsonl"
    store_row(tmp_path / "row.jsonl", heat)
    with pytest.raises(RaceError):
        record(tmp_path, table)
    assert not table.exists()

    store_row(tmp_path / "row.jsonl", row(run(PAIR, {450: 4.0})))
    record(tmp_path, table)
    assert read_rows(table) == [row(run(PAIR, {450: 4.0}))]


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


def test_two_heats_that_began_in_the_same_second_are_both_kept(tmp_path):
    table = tmp_path / "race.jsonl"
    first = row(run(PAIR, {450: 4.0}))
    second = replace(first, heat=replace(first.heat, job="nano"))
    for each in (first, second, second):
        store_row(table, each)
    assert [each.heat.job for each in read_rows(table)] == ["lora", "nano"]
