"""What the screens of a run with sites show: each site's size and loss, and whom the run waits for."""

import re

import pytest
from msgspec.structs import replace

from fedgpt2.config import Data, Model, ValidatorConfig
from fedgpt2.config.changed_defaults import changed_defaults
from fedgpt2.config.defaults import resolve
from fedgpt2.config.site_restrictions import fixed_by_sites, with_sites
from fedgpt2.protocol.round_record import encode_record
from fedgpt2.protocol.sites import Size
from fedgpt2.reporting.observe.among_friends import is_among_friends, was_among_friends
from fedgpt2.reporting.observe.console import Live
from fedgpt2.reporting.observe.lines import Lines
from fedgpt2.reporting.observe.miner_display import MinerDisplay
from fedgpt2.reporting.observe.miner_lines import MinerScreen, news_line
from fedgpt2.reporting.observe.observer import Waiting
from fedgpt2.reporting.observe.site_rows import SiteRows
from fedgpt2.reporting.observe.view import RunView
from fedgpt2.run.ledger.site_groups import Group, Site
from fedgpt2.run.rounds_file import read_losses
from fedgpt2.validator.sites.notices import WaitNotices, gain_lines, group_lines, hold_up_line
from fedgpt2.validator.sites.seats import CODE, Seats
from tests.reporting.observe.test_audience import TERMS
from tests.reporting.observe.test_screens import NEWS, row_of, shown, terminal
from tests.support.site_records import ADA, HOST, NAMES, SIZES, START, TINY, site_round


def begun(observer, start=START):
    for hotkey, name in NAMES.items():
        observer.named(hotkey, name)
    observer.started(start)
    return observer


def test_the_console_shows_the_declared_sizes_before_the_first_round():
    live = begun(Live(terminal()))
    assert row_of("host", live).split()[:3] == ["host", "1,500", "75.0%"]
    assert "only trains" not in shown(live)


def test_the_console_keeps_each_sites_loss_between_evaluations():
    live = begun(Live(terminal()))
    live.round_done(site_round(1, {HOST: 3.25, ADA: 4.5}))
    live.round_done(site_round(2))
    assert re.search(r"5\.000 +3\.250", row_of("host", live))
    assert re.search(r"6\.000 +4\.500", row_of("Ada", live))
    assert "only trains" in row_of("Tiny", live)  # although it has never had an order
    assert not TERMS.search(shown(live))


def test_the_console_says_that_protected_sites_keep_their_losses():
    live = begun(Live(terminal()))
    live.round_done(replace(site_round(1), train_loss=None))
    assert "at home" in row_of("Tiny", live)
    assert "only trains" not in shown(live)


@pytest.mark.parametrize("unit", ["rows", "persons"])
def test_a_protected_run_shows_its_epochs_and_about_how_large_its_sites_are(unit):
    live = begun(Live(terminal()), replace(START, rounds=4, protected_epochs=2, site_units=unit))
    assert re.search("about 1,500 .* at home", row_of("host", live))
    live.round_done(replace(site_round(1), train_loss=None, tokens=0))
    assert unit in shown(live)
    assert "0.50 epochs" in shown(live)
    assert not re.search("sequences|train |tokens", shown(live))


def test_the_console_marks_a_site_that_is_away():
    live = begun(Live(terminal()))
    live.miners_connected({HOST, TINY})
    assert ["away" in row_of(name, live) for name in ("host", "Ada")] == [False, True]


@pytest.mark.parametrize("width", [40, 60])
def test_a_narrow_console_keeps_the_size_and_the_loss(width):
    screen = terminal()
    screen.width = width
    live = begun(Live(screen))
    live.round_done(site_round(1, {HOST: 3.25, ADA: 4.5}))
    row = row_of("host", live).rstrip()
    assert len(row) <= width
    assert {"1,500", "3.250"} <= set(row.split())


def test_a_resumed_console_has_the_losses_of_earlier_rounds(tmp_path):
    records = [site_round(1, {HOST: 3.25, ADA: 4.5}), site_round(2)]
    (tmp_path / "rounds.jsonl").write_bytes(b"".join(encode_record(each) + b"\n" for each in records))
    live = begun(Live(terminal()))
    live.board.recall(read_losses(tmp_path, 2))
    assert "4.500" in row_of("Ada", live)


def test_earlier_rounds_that_are_read_late_replace_no_newer_loss():
    sites = SiteRows()
    for record in (site_round(9, {HOST: 2.0}), site_round(1, {HOST: 3.0, ADA: 4.0})):
        sites.add(record.round, record.sites)
    assert [(row.loss, row.evaluated) for row in sites.rows({})] == [(2.0, 9), (4.0, 1), (None, None)]


def test_a_site_that_has_left_or_changed_its_data_shows_no_former_loss():
    sites = SiteRows()
    host, ada, _ = site_round(1, {HOST: 3.0, ADA: 4.0}).sites
    sites.add(1, [host, ada])
    assert [row.hotkey for row in sites.rows({HOST: host.sequences})] == [HOST]
    assert [row.loss for row in sites.rows({HOST: host.sequences, ADA: 7})] == [3.0, None]
    sites.add(2, [replace(host, val_loss=None), replace(ada, initial_val_loss=3.5, val_loss=None)])
    assert [(row.initial_loss, row.loss) for row in sites.rows({})] == [(5.0, 3.0), (3.5, None)]


def test_the_console_marks_the_sites_that_hold_the_run_up():
    live = begun(Live(terminal()))
    live.waiting(Waiting(hold_up_line(1, [ADA], [TINY]), 1, {ADA: ADA, TINY: TINY}, is_held_up=True))
    assert ["awaited" in row_of(name, live) for name in ("host", "Ada", "Tiny")] == [False, True, True]
    assert re.search("Ada .* connect.* Tiny .* succeed", shown(live))


def test_piped_lines_count_the_sites_and_list_their_losses_when_these_are_measured():
    lines = []
    observer = begun(Lines(lines.append))
    assert "3 sites" in lines[0]
    assert not re.search("miner|data set", lines[0])
    observer.round_done(site_round(1))
    observer.round_done(site_round(2, {HOST: 3.25, ADA: 4.5}))
    (by_site,) = [line for line in lines if "by site" in line]
    assert re.search(r"host 3\.250.*Ada 4\.500", by_site)
    assert [line for line in lines if "Ada" in line] == [by_site]
    assert not TERMS.search("\n".join(lines))


def test_announced_lines_name_the_sites_and_keep_the_code_for_the_flag():
    names = begun(RunView()).names
    seats = Seats(len(SIZES), frozenset(SIZES), trained=frozenset(SIZES))
    missing = WaitNotices(seats, names).missing([ADA, TINY])
    (gain,) = gain_lines({HOST: (5.0, 3.25)}, names)
    assert re.search(f"^Ada .* Tiny .*--data.without .*{ADA[:CODE]}", missing)
    assert gain.startswith("host ")
    assert not any(hotkey in missing + gain for hotkey in SIZES)


def test_train_is_not_advised_to_go_on_without_its_own_site():
    seats = Seats(len(SIZES), frozenset(SIZES), trained=frozenset(SIZES))
    notices = WaitNotices(seats, own=frozenset({HOST}))
    assert "--data.without" in notices.missing([ADA])
    assert "--data.sites" not in notices.missing([HOST])


@pytest.mark.parametrize("plain", [(), (ADA,), (HOST, ADA)])
def test_the_host_is_warned_if_only_some_sites_have_read_answers(plain):
    def site(hotkey):
        size = Size(
            fingerprint="0" * 64, sequences=9, targets=9, answers=9, held_out=1, conversations=hotkey not in plain
        )
        return Site(hotkey=hotkey, size=size, joined=0)

    lines = group_lines(ValidatorConfig(), Group(sites=(site(HOST), site(ADA))), 16)
    warnings = [line for line in lines if "--data.column" in line]
    assert [ADA in line for line in warnings] == ([True] if plain == (ADA,) else [])


def test_a_validator_of_sites_shows_no_audits_and_blames_no_flag_that_nobody_has_typed():
    config = with_sites(ValidatorConfig(model=Model("nano"), data=Data(sites=3)))
    assert is_among_friends(resolve(config))
    assert was_among_friends({"data": {"sites": 3}})
    assert not any(key in change.typed for change in changed_defaults(config) for key in fixed_by_sites(config))


def told(news):
    """Return the line of a piped site, and the display of one on a terminal."""
    display = MinerDisplay(terminal())
    display.news(news)
    return news_line(news), shown(display)


def test_a_site_sees_its_own_loss_and_that_the_run_waits_for_others():
    for text in told(replace(NEWS, own_losses=(6.0, 4.5), awaited=2)):
        assert re.search(r"6\.000 to 4\.500", text)
        assert "waits for 2 sites" in text
    assert not any(re.search("held-out|waits", text) for text in told(NEWS))


def test_nobody_is_told_of_a_round_0():
    for text in told(replace(NEWS, round=0, tokens=0)):
        assert "first round" in text
        assert "round 0" not in text


@pytest.mark.parametrize("has_ended", [True, False])
def test_a_miner_that_ends_with_its_run_does_not_say_that_it_was_stopped(has_ended):
    lines = []
    screen = MinerScreen(lines.append)
    if has_ended:
        screen.run_ended()
    screen.stopped()
    assert ("finished" in lines[-1], "stopped" in lines[-1]) == (has_ended, not has_ended)
