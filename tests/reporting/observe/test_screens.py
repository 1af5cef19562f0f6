"""What the host's terminal, the page and a friend's terminal say of the same rounds."""

import io
import json
from dataclasses import replace
from types import SimpleNamespace

import msgspec
import pytest
from rich.console import Console

from fedgpt2.config import ValidatorConfig
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.news import News
from fedgpt2.protocol.round_record import ForecastRecord, Gain, PhaseSeconds, PlanRecord, encode_record
from fedgpt2.reporting.dashboard.live_run import LiveRun
from fedgpt2.reporting.observe import console, miner_display
from fedgpt2.reporting.observe.console import Live
from fedgpt2.reporting.observe.console_totals import Board, totals_of
from fedgpt2.reporting.observe.lines import Lines
from fedgpt2.reporting.observe.miner_display import MinerDisplay
from fedgpt2.reporting.observe.miner_lines import help_line
from fedgpt2.reporting.observe.observer import Both, RunStart, Waiting
from fedgpt2.run.ledger.stored_end import RunEnd
from fedgpt2.run.rounds_file import read_losses, read_results
from fedgpt2.validator.news import personal_news
from fedgpt2.validator.notices.rounds import Watch
from fedgpt2.validator.ranking.rank import by_place, lines_by_score
from fedgpt2.validator.ranking.table import Table
from tests.support.records import miner_record, round_record

ADA = miner_record("5GrwvaEF5zXb26Fz9rcQpDWS57CtERHpNehXCPcNoHGKutQY", axon="127.0.0.1:1", rank=1, weight=0.25)
BOB = miner_record("b", rank=2, weight=0.75, tokens=3 * ADA.tokens)
NEWS = News(run_id="0" * 64, sender="v", receiver="", state="running", round=1, tokens=9, title="gpt2", seconds_left=75)


def terminal():
    return Console(file=io.StringIO(), width=120, height=40)


def shown(display):
    screen = terminal()
    screen.print(display.render())
    return screen.file.getvalue()


def row_of(name, display):
    return [line for line in shown(display).splitlines() if name in line][-1]


def begun(observer):
    observer.started(RunStart(run_dir="run", tokens=100_000))
    observer.named(ADA.hotkey, "Ada")
    observer.named(BOB.hotkey, "Bob")
    observer.round_done(round_record(1, [ADA, BOB]))
    return observer


@pytest.fixture
def clock(monkeypatch):
    made = SimpleNamespace(now=0.0, monotonic=lambda: made.now)
    monkeypatch.setattr(console, "time", made)
    monkeypatch.setattr("fedgpt2.reporting.observe.view.time", made)
    monkeypatch.setattr("fedgpt2.reporting.observe.progress.time", made)
    monkeypatch.setattr(miner_display, "time", made)
    return made


async def test_a_stall_shows_with_who_is_awaited_until_the_round_ends(clock):
    live = Live(terminal())
    page = LiveRun()
    both = begun(Both(live, page))
    both.waiting(Waiting(f"round 3: waiting for {ADA.axon}", 3, {ADA.hotkey: ADA.axon}))
    both.round_done(round_record(2, [ADA, BOB]))  # judged while round 3 runs
    clock.now += 2
    assert "no round" not in shown(live)
    clock.now += 3
    assert "no round has ended for 0:05" in shown(live)
    assert "awaited" in row_of("Ada", live)
    assert "admitted" in row_of("Bob", live)
    assert "waiting for Ada" in page.history.state
    assert json.loads(page.data())["standing"]["awaited"] == [ADA.hotkey]

    both.round_done(round_record(3, [BOB], roster={ADA.hotkey: MinerStatus.SUSPENDED}))
    assert "no round" not in shown(live)
    assert "suspended" in row_of("Ada", live)
    assert page.history.state == "training"
    assert json.loads(page.data())["standing"]["awaited"] == []


async def test_after_a_restart_page_and_terminal_have_the_same_figures(tmp_path):
    records = [round_record(1, [ADA], val_loss=5.0), round_record(2, [ADA])]
    (tmp_path / "rounds.jsonl").write_bytes(b"\n".join(map(encode_record, records)))
    board = Board()
    page = LiveRun()
    page.history.add(records[0])
    both = Both(board, page)
    both.started(RunStart(tokens=10 * ADA.tokens, resumed_after=1, trained=ADA.tokens))
    both.round_done(records[1])
    board.recall(read_losses(tmp_path, 1))
    assert [number for number, _ in board.train] == [1, 2]
    assert board.held_out == [(1, 5.0)]
    assert page.history.pace.seconds_left == board.progress.seconds_left == pytest.approx(8 * 1.5)


def test_the_final_places_count_the_whole_run():
    first, second = lines_by_score({ADA.hotkey: 2, BOB.hotkey: 1})
    placed = by_place([replace(first, total=501_976), replace(second, total=719_381)])
    lines = []
    live = Live(terminal())
    begun(Both(live, Lines(lines.append))).finished(
        RunEnd(verified_tokens={each.hotkey: each.total for each in placed})
    )
    assert row_of("Bob", live).split()[0] == "1"
    assert "1. Bob" in lines[-2]


def test_a_notice_about_an_address_names_its_miner():
    lines = []
    begun(Lines(lines.append)).notice(f"{ADA.axon}: has left")
    assert lines[-1].startswith("Ada")


def test_the_screens_show_the_measured_gain_and_not_the_forecast():
    board = Board()
    plan = PlanRecord(limit="time", forecast=ForecastRecord(seconds=100, alone=300))
    board.round_done(round_record(1, [ADA, BOB], plan=plan))
    assert board.progress.speedup is None
    board.round_done(round_record(2, [ADA, BOB], plan=plan, gain=Gain(throughput=1.6, token_factor=4.0)))
    assert board.progress.speedup == 0.4
    assert "speeds up" not in help_line(msgspec.structs.replace(NEWS, share=0.25, speedup=0.4))
    assert "speeds up" in help_line(msgspec.structs.replace(NEWS, share=0.25, speedup=1.4))


def test_a_miner_whose_work_is_left_out_is_not_told_that_it_helps():
    news = msgspec.structs.replace(NEWS, share=0.25, speedup=1.4, concern="its work was left out of the aggregate")
    line = help_line(news)
    assert "25 %" in line
    assert "speeds up" not in line
    assert "alone" not in line


@pytest.mark.parametrize(("send", "times"), [(0.05, 0), (2.0, 1)])
def test_the_uplink_is_blamed_only_if_sending_takes_time(send, times):
    lines = []
    watch = Watch(ValidatorConfig(), Lines(lines.append))
    plan = PlanRecord(limit="time", forecast=ForecastRecord(seconds=1, alone=1, advice="uplink"))
    for number in range(1, 9):
        watch.round_done(round_record(number, [ADA], plan=plan, seconds=PhaseSeconds(total=3, send=send)))
    assert lines.count("uplink") == times


def test_direct_rounds_wait_for_nobody():
    lines = []
    observer = Lines(lines.append)
    own = miner_record(detail="direct steps 1 to 9")
    observer.round_done(round_record(1, [own], kind="direct", seconds=PhaseSeconds(total=5, wait=4, snapshot=1)))
    observer.finished(RunEnd())
    assert "training 4.00" in lines[-1]
    assert "encoding" not in lines[-1]


@pytest.mark.parametrize(
    ("record", "words"),
    [
        (round_record(1, [ADA, BOB]), "25 %"),
        (round_record(1, [msgspec.structs.replace(ADA, weight=0.0), BOB]), "no work"),
        (round_record(1, [BOB], roster={ADA.hotkey: MinerStatus.LEFT_OUT}), "faster without"),
    ],
)
def test_a_friend_sees_the_model_the_time_left_and_whether_they_help(clock, record, words):
    display = MinerDisplay(terminal())
    display.news(*personal_news([ADA.hotkey], NEWS, Table(), [record]))
    assert all(part in shown(display) for part in ("gpt2", "1:15 left", words))
    clock.now += 30
    assert "no news" in shown(display)
    assert words not in shown(display)


@pytest.mark.usefixtures("clock")
def test_a_friends_terminal_gets_notices_but_no_routine_and_no_escapes():
    screen = terminal()
    with MinerDisplay(screen) as display:
        display.routine("round 1: admitted")
        display.notice("round 2: refused")
        display.news(msgspec.structs.replace(NEWS, title="\x1b[2J", idle="\x1b[2J", stall="\x1b[2J", share=0.0))
    assert "refused" in screen.file.getvalue()
    assert "admitted" not in screen.file.getvalue()
    assert "\x1b" not in screen.file.getvalue()


@pytest.mark.usefixtures("clock")
def test_a_friends_terminal_drops_only_the_activity_that_is_over():
    display = MinerDisplay(terminal())
    display.waiting("round 1: computing")
    display.waited("round 1: receiving the weights")
    assert "computing" in shown(display)
    display.waited("round 1: computing")
    assert "computing" not in shown(display)


def test_a_friend_that_has_left_is_away_and_shares_no_rank():
    live = begun(Live(terminal()))
    first = msgspec.structs.replace(BOB, rank=1)
    for number, present in enumerate([{ADA.hotkey}, set()], 2):
        live.miners_connected(present)
        live.round_done(round_record(number, [first]))
        assert ("away" in row_of("Ada", live)) == (not present)
        assert "admitted" in row_of("Bob", live)
        assert [row_of(name, live).split()[0] for name in ("Bob", "Ada")] == ["1", "2"]


@pytest.mark.parametrize("axon", [ADA.axon, "127.0.0.1:2"])
@pytest.mark.parametrize("order", [1, -1])
def test_a_miners_counts_go_on_after_a_restart(tmp_path, axon, order):
    (tmp_path / "rounds.jsonl").write_bytes(b"\n".join(encode_record(round_record(n, [ADA, BOB])) for n in (1, 2, 3)))
    board = Board()
    events = [
        lambda: board.recall_miners(totals_of(read_results(tmp_path, 2))),
        lambda: board.round_done(round_record(3, [msgspec.structs.replace(ADA, axon=axon)])),
    ]
    for event in events[::order]:
        event()
    assert {axon: row.statuses["admitted"] for axon, row in board.miners.items()} == {axon: 3, BOB.axon: 2}


def test_a_known_miner_has_its_name_before_the_first_round():
    lines = []
    live = Live(terminal())
    both = Both(live, Lines(lines.append))
    both.started(RunStart(axons=(ADA.axon,), hotkeys={ADA.axon: ADA.hotkey}))
    both.named(ADA.hotkey, "host")
    both.waiting(Waiting(f"waiting for {ADA.axon}", awaited={ADA.hotkey: ADA.axon}))
    assert ADA.axon not in shown(live) + lines[-1]


async def test_the_loss_at_a_stop_reaches_header_and_page():
    live = Live(terminal())
    page = LiveRun()
    begun(Both(live, page)).evaluated_at_stop(1, 3.693)
    assert "val 3.693" in shown(live)
    assert [row.val_loss for row in page.history.rounds] == [3.693]


def test_a_miner_without_orders_gets_one_notice_until_it_has_really_been_back():
    board = Board()
    watch = Watch(ValidatorConfig(), board)

    def notices_after(admitted_rounds, why):
        board.notices.clear()
        for left_out in [*[{}] * admitted_rounds, {ADA.hotkey: why}]:
            plan = PlanRecord(limit="time", forecast=ForecastRecord(seconds=1, alone=1, left_out=left_out))
            watch.round_done(round_record(1, [BOB] if left_out else [ADA, BOB], plan=plan))
        return sum(why in line for line in board.notices)

    assert notices_after(0, "too slow at 1.6 Mbit/s") == 1
    assert notices_after(0, "too slow at 0.206 Mbit/s") == 0
    assert notices_after(3, "too slow at 1,200 Mbit/s") == 0
    assert notices_after(0, "its device is slow") == 1
    assert notices_after(50, "too slow at 2 Mbit/s") == 1


def test_fine_tuning_shows_its_first_loss_and_no_baseline_that_it_has_always_beaten():
    live = Live(terminal())
    live.started(RunStart(unigram_loss=6.48))
    live.round_done(round_record(1, [ADA], train_loss=4.3, initial_val_loss=4.482))
    assert "val 4.482  (before" in shown(live)
    assert "6.48" not in shown(live)
    live.round_done(round_record(2, [ADA], train_loss=4.0, val_loss=4.1))
    assert "val 4.100" in shown(live)
    assert "before" not in shown(live)


@pytest.mark.parametrize("width", [80, 120])
def test_many_kinds_of_refusals_take_one_line(width):
    board = Board()
    for number, why in enumerate(["wrong_shape", "non_finite", "wrong_parent", "norm_bound", "non_finite"], 1):
        board.round_done(round_record(number, [ADA, miner_record("b", reason=why)]))
    screen = Console(file=io.StringIO(), width=width)
    screen.print(console.miners_table(board, width))
    _, _, hostile = screen.file.getvalue().splitlines()
    assert "non_finite" in hostile


@pytest.mark.parametrize(("width", "is_beside"), [(60, False), (120, True)])
def test_the_pace_stays_in_one_line(width, is_beside):
    screen = Console(file=io.StringIO(), width=width, height=40)
    screen.print(begun(Live(screen)).render())
    (line,) = [line for line in screen.file.getvalue().splitlines() if "left" in line]
    assert all(part in line for part in ("of 100.0k tokens", "tokens/s"))
    assert line.startswith("round") == is_beside
