"""What watchers are shown."""

import io
import json
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console

from fedgpt2.config import Model
from fedgpt2.errors import Reason, UsageError
from fedgpt2.protocol.round_record import MinerRecord, PhaseSeconds, PlanRecord, RoundRecord
from fedgpt2.reporting.observe.console import Live, miners_table
from fedgpt2.reporting.observe.console_totals import Board
from fedgpt2.reporting.observe.failure_reasons import EXPLANATIONS
from fedgpt2.reporting.observe.formatting import count, duration, loss
from fedgpt2.reporting.observe.lines import Lines, closing_line, round_line
from fedgpt2.reporting.observe.log_format import observer_for
from fedgpt2.reporting.observe.loss_chart import HELD_OUT, TRAIN, UNIGRAM, loss_chart
from fedgpt2.reporting.observe.miner_names import short_key
from fedgpt2.reporting.observe.observer import Both, RunStart
from fedgpt2.reporting.observe.progress import PhaseTimes
from fedgpt2.run.ledger.stored_end import RunEnd
from fedgpt2.units import volume
from tests.support.records import miner_record, round_record

START = RunStart(
    run_dir="runs/x",
    model="nano",
    parameters=7_254_016,
    source="sample",
    axons=("127.0.0.1:8091", "[::1]:8092"),
    rounds=20,
    aggregation="mean",
    unigram_loss=6.7,
)
END = RunEnd(run_dir="runs/x", rounds=3, peak_mb=700.0)
HOTKEY = "5GrwvaEF5zXb26Fz9rcQpDWS57CtERHpNehXCPcNoHGKutQY"


def miner(axon: str, status: str = "admitted", reason: str | None = None, **changes: object) -> MinerRecord:
    hotkey = HOTKEY if axon == "127.0.0.1:8091" else f"{HOTKEY[:20]}{axon}{HOTKEY[20:]}"
    values = {"axon": axon, "status": status, "reason": reason, "bytes_down": 1_000_000, "bytes_up": 500_000}
    return miner_record(hotkey, norm=1.0, weight=0.5, **(values | changes))


BOTH = (miner("127.0.0.1:8091"), miner("[::1]:8092", "refused", "wrong_shape"))


def row(
    number: int,
    val_loss: float | None = None,
    applied: bool = True,
    miners: tuple[MinerRecord, ...] = BOTH,
    **changes: object,
) -> RoundRecord:
    reason = None if applied else "too_few"
    values = {"applied": applied, "reason": reason, "train_loss": 11.0 - number / 4, "val_loss": val_loss}
    return round_record(number, miners, **(values | changes))


def test_the_board_adds_up() -> None:
    board = Board()
    board.started(START)
    for number in (1, 2, 3):
        initial = 10.8 if number == 1 else None
        board.round_done(row(number, 9.0 if number == 2 else None, applied=number != 3, initial_val_loss=initial))
    assert board.initial_loss == 10.8
    assert board.train == [(1, 10.75), (2, 10.5), (3, 10.25)]
    assert board.held_out == [(2, 9.0)]
    assert (board.tokens, board.times.total, board.bytes_down, board.kept) == (3072, 4.5, 6_000_000, 1)
    honest, hostile = board.miners.values()
    assert (honest.statuses["admitted"], honest.tokens, honest.bytes_up) == (3, 3072, 1_500_000)
    assert (hostile.statuses["refused"], dict(hostile.reasons)) == (3, {"wrong_shape": 3})


def test_a_round_is_one_line() -> None:
    assert round_line(row(3, 9.0), 20) == "round 3/20  train 10.250  val 9.000  1/2 admitted  1.50 s"


def written(record: RoundRecord, start: RunStart = START) -> list[str]:
    """The lines of plain text about a round."""
    said: list[str] = []
    lines = Lines(said.append)
    lines.started(start)
    said.clear()
    lines.round_done(record)
    return said


def test_what_went_wrong_follows_the_line_in_words() -> None:
    _, step, refusal = written(row(3, applied=False))
    assert step.startswith("  step skipped: too few")
    assert refusal == f"  [::1]:8092 refused (its fault): {EXPLANATIONS[Reason.WRONG_SHAPE].meaning}"


def test_many_refusals_are_counted() -> None:
    refused = [miner(f"miner-{i}", "refused", "non_finite") for i in range(9)]
    late = miner("miner-9", "failed", "late", fault="NETWORK")
    _, first, second = written(row(3, miners=(*refused, late)))
    assert first.startswith("  9 miners refused (its fault): ")
    assert second == f"  1 miner failed: {EXPLANATIONS[Reason.LATE].meaning}"


@pytest.mark.slow
@pytest.mark.parametrize("reason", Reason)
def test_the_lines_of_a_round_fit_100_columns_and_have_no_private_words(reason: Reason) -> None:
    start = msgspec.structs.replace(START, rounds=200_000, tokens=10**11, text_tokens=10**8, trained=10**10)
    miners = (*(miner(f"h:{i}") for i in range(999)), miner_record(HOTKEY, axon=HOTKEY, reason=reason))
    plan = PlanRecord(limit="share", computing=0.5)
    lines = written(row(20, 9.0, miners=miners, val_bits_per_byte=2.5, reason="halved", plan=plan), start)
    assert max(map(len, lines)) <= 100
    assert all(part in lines[0] for part in ("  val ", "bits/byte", "999/1000", "left"))
    assert not re.search(r"[a-z]_[a-z]|halved|MINER|share", "".join(lines))


def test_the_closing_line_has_words_for_every_phase() -> None:
    for phase in set(PhaseSeconds.__struct_fields__) - {"total"}:
        times = PhaseTimes()
        times.add(PhaseSeconds(total=2.0, **{phase: 1.0}))
        assert re.search(r"per round: [a-z ]*ing[a-z ]* 1\.00$", closing_line(END, times))


def test_a_fine_tuned_model_is_shown_by_its_name() -> None:
    said: list[str] = []
    name = Model(init="distilbert/distilgpt2@2290a62").name
    Lines(said.append).started(RunStart(model="6x12x768x1024+lora", model_name=name, parameters=1_200_000))
    assert " distilgpt2 (1.2M LoRA" in said[0]


def test_plain_lines_tell_the_whole_run() -> None:
    said: list[str] = []
    lines = Lines(said.append)
    lines.started(START)
    lines.waiting("looking for miners")
    lines.round_done(row(1))
    lines.notice("a miner left")
    lines.finished(END)
    assert said[0] == "run runs/x: nano (7.3M parameters), data set sample, 2 miners, for 20 rounds"
    assert said[1] == "losses to beat: counting tokens (unigram) 6.700"
    assert said[2] == "looking for miners"
    assert said[3].startswith("round 1/20  ")
    assert said[6].startswith("finished after round 3")
    assert said[5::2] == ["a miner left", "3 rounds in runs/x, peak memory 700.0 MB, 1.50 s per round: sending 0.10"]
    lines.started(msgspec.structs.replace(START, resumed_after=7, unigram_loss=None))
    assert said[-1].endswith("resuming after round 7")


def test_the_console_shows_the_run() -> None:
    terminal = io.StringIO()
    with Live(Console(file=terminal, force_terminal=True, width=140, height=50)) as live:
        live.started(START)
        live.waiting("looking for miners")
        for number in (1, 2, 3):
            live.round_done(row(number, 9.0))
        live.notice("[bold]a miner left")
        live.finished(END)
        console = Console(file=io.StringIO(), width=140, record=True)
        console.print(live.render())
    text = console.export_text()
    for part in (
        "nano (7.3M parameters)",
        "round 3 of 20",
        "val 9.000",
        "(unigram) 6.700",
        "[::1]:8092",
        "5Grwva…utQY",
        "wrong_shape 3x",
        "[bold]a miner left",
        "3 rounds in runs/x",
        f"{HELD_OUT} validation loss",
        f"{UNIGRAM} unigram",
    ):
        assert part in text
    assert "round 3 of 20" in terminal.getvalue()


@pytest.mark.parametrize(
    ("width", "shown", "gone"),
    [
        (140, ["down", "seconds", "tokens", "5Grwva…utQY", "wrong_shape 3x"], []),
        (80, ["127.0.0.1:8091", "admitted", "25.0±8.3", "refused", "failed", "wrong_shape"], ["down", "5Grwva…utQY"]),
        (50, ["127.0.0.1:8091", "admitted", "25.0±8.3"], ["failed", "wrong_shape", "tokens"]),
    ],
)
def test_a_narrow_terminal_gets_fewer_columns_of_miners_and_these_whole(
    width: int, shown: list[str], gone: list[str]
) -> None:
    board = Board()
    for number in (1, 2, 3):
        rated = tuple(msgspec.structs.replace(each, rating=25.0, sigma=8.3) for each in row(number).miners)
        board.round_done(row(number, miners=rated))
    console = Console(file=io.StringIO(), width=width, record=True)
    console.print(miners_table(board, console.width))
    text = console.export_text()
    assert all(part in text for part in shown)
    assert not any(part in text for part in gone)


def test_a_terminal_of_24_lines_shows_everything() -> None:
    console = Console(file=io.StringIO(), force_terminal=True, width=80, height=24)
    live = Live(console)
    live.started(msgspec.structs.replace(START, rounds=40))
    for number in range(1, 30):
        live.round_done(row(number, 9.0, miners=tuple(miner(f"127.0.0.1:{port}") for port in range(8091, 8096))))
        live.notice(f"127.0.0.1:8091: {'no answer for a long reason ' * 4}")
    live.waiting("round 30: sending the weights to 5 miners")
    lines = ["".join(segment.text for segment in line) for line in console.render_lines(live.render())]
    assert len(lines) <= 24
    text = "\n".join(lines)
    for part in ("round 29 of 40", "round 30: sending", HELD_OUT, "127.0.0.1:8095", "no answer for a long reason"):
        assert part in text


def test_the_console_can_be_drawn_while_it_is_told() -> None:
    live = Live(Console(file=io.StringIO(), force_terminal=True))
    done = threading.Event()

    def draw() -> None:
        while not done.is_set():
            live.render()

    thread = threading.Thread(target=draw)
    thread.start()
    for number in range(100):
        live.round_done(row(number, miners=(miner(f"h:{number}"),)))
    done.set()
    thread.join()
    assert len(live.board.miners) == 100


def test_a_kept_round_shows_its_reason() -> None:
    live = Live(Console(file=io.StringIO(), width=140))
    live.round_done(row(1, applied=False))
    console = Console(file=io.StringIO(), width=140, record=True)
    console.print(live.render())
    assert "step skipped: too few" in console.export_text()


class _Terminal(io.StringIO):
    encoding = "utf-8"

    def isatty(self) -> bool:
        return True


@contextmanager
def chosen(stream: io.StringIO, format_: str) -> Iterator[type]:
    with observer_for(stream, format_) as observer:
        observer.notice("hello")
        yield type(observer)


def test_a_terminal_gets_the_console_and_a_pipe_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    with chosen(_Terminal(), "auto") as kind:
        assert kind is Live
    for stream, format_ in ((_Terminal(), "lines"), (io.StringIO(), "auto")):
        with chosen(stream, format_) as kind:
            assert kind is Lines
        assert stream.getvalue() == "hello\n"


@pytest.mark.parametrize(("name", "value"), [("TERM", "dumb"), ("TERM", "unknown"), ("TTY_COMPATIBLE", "0")])
def test_a_terminal_that_cannot_redraw_gets_lines(name: str, value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(name, value)
    terminal = _Terminal()
    with observer_for(terminal, "auto") as observer:
        observer.notice("hello")
        assert terminal.getvalue() == "hello\n"


def test_json_has_an_object_per_line() -> None:
    stream = io.StringIO()
    with observer_for(stream, "json") as observer:
        observer.started(RunStart(model="tiny"))
        observer.notice("hello")
        observer.round_done(round_record(3, [miner_record("a"), miner_record("b", reason="late")], val_loss=6.5))
        observer.finished(RunEnd(rounds=3))
    start, notice, done, end = map(json.loads, stream.getvalue().splitlines())
    assert (start["event"], start["model"]) == ("started", "tiny")
    assert (notice["event"], notice["text"]) == ("notice", "hello")
    assert (done["event"], done["round"], done["val_loss"], done["admitted"]) == ("round_done", 3, 6.5, 1)
    assert (end["event"], end["rounds"]) == ("finished", 3)
    assert all(datetime.fromisoformat(line["time"]).tzinfo for line in (start, notice, done, end))


def test_an_unknown_format_is_refused() -> None:
    with pytest.raises(UsageError, match="no such format"), observer_for(io.StringIO(), "xml"):
        pass


def test_the_chart_puts_losses_where_they_belong() -> None:
    lines = loss_chart([(0, 10.0), (10, 5.0)], [(5, 7.5)], 6.0, width=17, height=11)
    assert lines[0] == f"10.00 {TRAIN}"
    assert lines[5] == f"           {HELD_OUT}"
    assert lines[8] == f" 6.00 {UNIGRAM * 11}"
    assert lines[10] == f" 5.00 {' ' * 10}{TRAIN}"


def test_the_chart_of_a_long_run_looks_at_a_part_of_it() -> None:
    class Counted(list):
        def __iter__(self):
            raise AssertionError("it looks at all of them")

    series = Counted((number, 10.0 - number / 1000) for number in range(5000))
    lines = loss_chart(series, [], None, width=46, height=6)
    assert (lines[0][:7], lines[5][:5]) == (f"10.00 {TRAIN}", " 5.00")
    assert lines[5].endswith(TRAIN)
    assert {number for number in range(6, 46) if any(line[number : number + 1] == TRAIN for line in lines)} == set(
        range(6, 46)
    )


@pytest.mark.parametrize(("loss", "label"), [(99.994, "99.99"), (100.0, "100.0"), (2345.6, " 2346"), (1.2e6, "1e+06")])
def test_a_diverged_loss_finds_room_in_the_margin(loss: float, label: str) -> None:
    assert loss_chart([(0, 0.0), (1, loss)], [], None, width=20, height=4)[0].startswith(f"{label} ")


@given(
    st.lists(st.tuples(st.integers(0, 10**6), st.floats(0, 1e9))),
    st.lists(st.tuples(st.integers(0, 10**6), st.floats(0, 1e9))),
    st.none() | st.floats(0, 20),
    st.integers(0, 120),
    st.integers(0, 20),
)
def test_the_chart_never_leaves_its_frame(
    train: list[tuple[int, float]], held_out: list[tuple[int, float]], unigram: float | None, width: int, height: int
) -> None:
    lines = loss_chart(train, held_out, unigram, width=width, height=height)
    assert len(lines) in (0, height)
    assert all(len(line) <= width for line in lines)


@pytest.mark.parametrize(
    ("shown", "expected"),
    [
        (volume(12), "12 B"),
        (volume(55_200_000), "55.2 MB"),
        (volume(3.2e15), "3200.0 TB"),
        (count(999), "999"),
        (count(124_439_808), "124.4M"),
        (duration(64), "1:04"),
        (duration(7264), "2:01:04"),
        (loss(None), "-"),
        (loss(6.6789), "6.679"),
        (short_key("short"), "short"),
    ],
)
def test_numbers_as_people_read_them(shown: str, expected: str) -> None:
    assert shown == expected


def test_an_announced_line_stays_on_the_terminal_unbroken() -> None:
    screen, line = io.StringIO(), "fedgpt2 miner " + "--flag value " * 12 + "[end]"
    with Live(Console(file=screen, force_terminal=True, width=40, color_system=None)) as live:
        Both(live, Board()).announce(line)
        for number in range(9):
            live.notice(str(number))
    assert screen.getvalue().count(line) == 1


@pytest.mark.parametrize(("text_tokens", "shown"), [(2000, ["2.50 epochs"]), (10**9, []), (0, [])])
def test_epochs_include_earlier_starts(text_tokens: int, shown: list[str]) -> None:
    record = row(4)
    line, _ = written(record, msgspec.structs.replace(START, text_tokens=text_tokens, trained=5000 - record.tokens))
    assert [part for part in line.split("  ") if "epochs" in part] == shown


@pytest.mark.parametrize("miners", [2, 60])
def test_the_display_leaves_room_on_the_screen_for_announced_lines(miners: int) -> None:
    console = Console(file=io.StringIO(), force_terminal=True, width=80, height=24)
    live = Live(console)
    live.announce("x" * 200)  # three lines
    live.announce("live page: here")
    for number in range(1, 9):
        live.round_done(row(number, 9.0, miners=tuple(miner(f"h:{port}") for port in range(miners))))
        live.notice("something happened")
    lines = ["".join(segment.text for segment in line) for line in console.render_lines(live.render())]
    assert len(lines) <= 24 - 4
    listed = sum("h:" in line for line in lines)
    assert listed == miners or lines[-1].startswith(f"and {miners - listed} more")
