"""The tables of the race show what was measured, and nothing else."""

import re
from dataclasses import replace

import pytest

from benchmarks.race.heats import ALONE
from benchmarks.summary import finals
from tests.support.race import PAIR, RIVAL, row, run


def cells(text):
    """The cells of all tables in a text, line by line, without the headings."""
    tables = re.findall(r"---\|\n((?:\|.*\n?)+)", text)
    return [[cell.strip() for cell in line.split("|")[1:-1]] for table in tables for line in table.splitlines()]


def test_no_heat_gives_no_table():
    assert not any(map(cells, finals.figures([]).values()))


def test_the_tables_have_only_measured_runs_and_no_empty_cell():
    distant = run(replace(PAIR, seed=2, round_trip=40), {600: 4.0})
    shown = finals.figures([row(run(PAIR, {450: 4.0}), run(RIVAL, {500: 4.0}), distant)])
    assert [line[2:] for line in cells(shown["headline"])] == [["**2.00**", "1.80 (DDP)"]]
    assert [line[1:] for line in cells(shown["heats"])] == [
        ["2.00", "450 s", "2 MB", "abc"],
        ["1.80", "500 s", "2 MB", "abc"],
        ["1.50", "600 s", "2 MB", "abc"],
    ]
    assert "40 ms" in cells(shown["heats"])[-1][0]


@pytest.mark.parametrize(("seconds", "bold", "is_tie"), [(300, ["3.00"], False), (445, [], True)])
def test_a_rival_that_has_won_is_stressed_and_a_tie_is_called_one(seconds, bold, is_tie):
    headline = finals.figures([row(run(PAIR, {450: 4.0}), run(RIVAL, {seconds: 4.0}))])["headline"]
    assert re.findall(r"\*\*(.*?)\*\*", headline) == bold
    assert ("tie" in headline) == is_tie


def test_a_rival_with_slower_kernels_is_not_in_the_headline():
    heat = replace(row(run(PAIR, {450: 4.0}), run(RIVAL, {500: 4.0})), commit="9b0057ba")
    assert "1.80" not in finals.figures([heat])["headline"]


@pytest.mark.parametrize("losses", [{900: 4.5}, {930: 4.0}])
def test_a_run_that_did_not_arrive_in_time_has_no_figure(losses):
    heat = row(run(PAIR, losses), run(RIVAL, {450: 4.0}))
    shown = finals.figures([heat])
    assert cells(shown["headline"])[0][2] == "slower than one machine"
    assert not re.search(r"\d", "".join(cells(shown["heats"])[0][1:3]))


def test_the_heats_of_one_job_share_a_table_and_keep_their_own_goals():
    later = replace(row(run(RIVAL, {500: 4.0})), date="later")
    heats = finals.figures([row(run(PAIR, {450: 4.0})), later])["heats"]
    assert heats.count("| trained by") == 1
    assert [line[1] for line in cells(heats)] == ["2.00", "1.80"]


def test_a_second_run_alone_shows_the_error():
    assert "2.0%" in finals.figures([row(run(ALONE, {882: 4.0}))])["heats"]


def test_heats_of_two_commits_are_refused():
    with pytest.raises(ValueError, match="several commits"):
        finals.figures([row(), replace(row(), commit="def")])
