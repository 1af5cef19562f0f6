"""The headline, the table and the picture of the race are true whichever heats have run."""

import re
from dataclasses import replace
from itertools import combinations

import pytest

from benchmarks.race.heats import Heat
from benchmarks.summary import finals, picture
from tests.support.race import ALONE, DDP, PAIR, row, with_goal

FOUR = Heat("nano", "ours", machines=4, half=True)


def line(heat, rows):
    """The table's line for a heat of the first job."""
    return next(each for each in finals.figures(rows)["table"].splitlines() if f"| {finals.label(heat)} |" in each)


def bars(rows):
    """The width and the filling of each bar, by its heat's name."""
    found = re.findall(r'id="(\S+)".* width="(\d+)".* fill="(\S+)"', picture.figures(rows)["shapes"])
    return {name: (int(width), fill) for name, width, fill in found}


def headline(rows):
    return finals.figures(rows)["headline"]


def claimed(rows):
    return [gain for line in headline(rows).splitlines() for gain in re.findall(r"\d+\.\d+", line.split("|")[3])]


@pytest.mark.parametrize("size", range(6))
def test_any_subset_shows_what_was_measured_and_names_the_rest(size):
    heats = [ALONE, PAIR, DDP, FOUR.goal, FOUR]
    for subset in combinations(heats, size):
        rows = {heat: row(heat, {1200 // heat.machines: 4.0}) for heat in subset}
        compared = [heat for heat in subset if heat.goal in rows]
        assert set(bars(rows)) == {heat.name for heat in compared}
        assert claimed(rows) == [f"{heat.machines}.00" for heat in compared if heat in (PAIR, FOUR)]
        assert ("**" in headline(rows)) == ({PAIR, DDP} <= set(compared))
        for heat in heats:
            assert ("not measured" in line(heat, rows)) == (heat not in rows)
            assert "did not arrive" not in line(heat, rows)


def test_a_whole_race_lacks_nothing():
    rows = {heat: row(heat, {100: 4.0}) for heat in finals.finals({})}
    assert "not measured" not in str([finals.figures(rows), picture.figures(rows)])
    assert len(bars(rows)) == len(rows)


def test_the_headline_has_all_our_runs_and_a_faster_rival_the_longer_bar():
    pairs = [row(replace(PAIR, seed=seed), {seconds: 4.0}) for seed, seconds in enumerate([1000, 3000, 750])]
    rows = with_goal(*pairs, row(DDP, {500: 4.0}))
    assert sorted(claimed(rows)) == ["0.50", "1.50", "2.00"]
    assert bars(rows)[DDP.name][0] == pytest.approx(3 * bars(rows)[ALONE.name][0], abs=2)


def test_the_headline_stresses_a_rival_that_has_won():
    shown = headline(with_goal(row(PAIR, {750: 4.0}), row(DDP, {500: 4.0})))
    assert re.findall(r"\*\*(.*?)\*\*", shown) == ["3.00"]


@pytest.mark.parametrize(("loss", "gains"), [(4.5, ["1.25"]), (6.0, [])])
def test_a_run_that_did_not_arrive_is_marked_everywhere(loss, gains):
    rows = with_goal(row(PAIR, {800: loss}))
    assert claimed(rows) == gains
    assert ("†" if gains else "did not arrive") in headline(rows)
    assert all(cell in line(PAIR, rows) for cell in ("did not arrive", f"{loss:.3f}", "80,000"))
    assert "did not arrive" in picture.figures(rows)["shapes"]
    assert [name for name, (_, fill) in bars(rows).items() if fill != "none"] == [ALONE.name]


def test_an_unscored_run_has_not_failed():
    rows = with_goal(row(PAIR, {800: None}))
    assert "not compared" in line(PAIR, rows)
    assert "not compared" in headline(rows)


def test_trials_are_left_out():
    rows = with_goal(row(DDP.trials[0], {300: 4.0}))
    assert finals.figures(rows) == finals.figures(with_goal())
    assert picture.figures(rows) == picture.figures(with_goal())


def test_the_table_has_the_bytes_of_all_machines_and_changed_settings():
    pair = row(PAIR, {800: 4.0})
    result = replace(pair.result, sent_bytes=[3 * 10**6, 4 * 10**6], overrides={"FEDGPT2_A": "1"})
    shown = line(PAIR, with_goal(replace(pair, result=result)))
    assert "7 MB" in shown
    assert "FEDGPT2_A=1" in shown
