"""The demo, whole, and how it ends; sampling from its run, and exporting it to transformers."""

import io
import json
import os
import pty
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
import torch
from msgspec import structs

from fedgpt2.api.language_model import open_any
from fedgpt2.api.runs import open_run
from fedgpt2.cli import main as entry
from fedgpt2.cli.demo import _Watch
from fedgpt2.cli.demo_report import EXPECTED_REFUSALS, faults, report, unseen
from fedgpt2.data.token_cache import encode
from fedgpt2.errors import CheckpointError, RunDirectoryError
from fedgpt2.event_loop import Stop
from fedgpt2.protocol.round_record import RoundRecord, decode_record
from fedgpt2.reporting.dashboard.history import History
from fedgpt2.reporting.dashboard.stored_run import read_stored
from fedgpt2.reporting.observe.console_totals import Board
from fedgpt2.reporting.observe.lines import Lines
from fedgpt2.reporting.observe.observer import RunStart
from fedgpt2.reporting.observe.view import Status
from fedgpt2.run.ledger.stored_end import EndCause
from fedgpt2.system.launch.local_miners import ADMISSIBLE, CYCLE
from tests.cli.conftest import Shown, demo, environment, running
from tests.support.records import miner_record, round_record
from tests.support.waiting import TIMEOUT

TEXT = "The state of the Union is strong, naïve\n\n  and 1,234 tokens long."


def test_the_demo_shows_what_it_promises(shown: Shown) -> None:
    assert (shown.code, shown.err) == (0, "")
    assert re.search(r"too few rounds \(6\) to show a validation loss below 6\.\d\d\n", shown.out)
    assert "fault:" not in shown.out
    assert re.search(r"\(unigram\) 6\.\d+, .*\(bigram\) [45]\.\d+\n\n", shown.out)
    assert len(re.findall(r"^    \S.* …\n        before  .+\n        after   ", shown.out, re.MULTILINE)) == 3
    assert re.search(r"Mallory.* refused in 4 of 6 rounds", shown.out)
    assert re.findall(r"^    1x .* \((\w+)\)$", shown.out, re.MULTILINE) == list(EXPECTED_REFUSALS)
    assert re.search(r"2 rounds.*sign_flip, scale_bound.*\n.*weight", shown.out)
    assert "Mallory earns 0%" in shown.out
    assert f"run directory: {shown.folder}" in " ".join(shown.out.split())
    commands = shown.out.partition("next:\n")[2].splitlines()
    assert [line.split("fedgpt2 ")[1].split()[0] for line in commands] == ["sample", "ranking", "export"]


def test_its_stored_run_is_finished_and_says_how_to_get_the_model(shown: Shown) -> None:
    page = History()
    page.adopt(read_stored(shown.folder).presence)
    assert (page.status, page.start.is_resumable) == (Status.FINISHED, False)
    assert page.state in shown.out
    assert page.standing.export.startswith("fedgpt2 export")


@pytest.mark.slow
def test_a_demo_whose_time_is_up_is_finished_with_its_last_loss(tmp_path: Path) -> None:
    with demo(tmp_path / "run", "--seconds", "1", "--dashboard.port", "0") as child:
        out, err = child.communicate(timeout=TIMEOUT)
    assert (child.returncode, err) == (0, "")
    assert re.search(r"validation loss \d+\.\d+ -> \d+\.\d+ after", out)
    assert "its time is up" in out
    assert read_stored(tmp_path / "run").presence.end.cause is EndCause.TIME
    assert open_run(tmp_path / "run").finished


def test_a_slow_demo_shows_its_longer_time(monkeypatch: pytest.MonkeyPatch) -> None:
    def after(seconds: float) -> None:
        monkeypatch.setattr(time, "monotonic", lambda: seconds)
        monkeypatch.setattr(time, "time", lambda: 1000 + seconds)

    after(10)
    lines: list[str] = []
    screen = Lines(lines.append)
    watch = _Watch(screen, Stop(), 30.0, None, verbose=False, began=0.0)
    watch.started(RunStart())
    assert (watch.is_time_up(), screen.seconds_left) == (False, 20)
    after(35)
    assert (watch.is_time_up(), screen.seconds_left) == (False, 25)
    assert "1:00" in lines[-1]
    after(61)
    assert watch.is_time_up()


def test_the_first_of_its_limits_gives_the_time_left() -> None:
    board = Board()
    board.started(RunStart(rounds=3, seconds=900, began=time.time()))
    board.round_done(record := round_record(1))
    assert board.seconds_left == 2 * record.seconds.total


def test_it_introduces_its_miners_and_keeps_an_operators_notices_for_the_log(shown: Shown) -> None:
    introduction, _, rest = shown.out.partition("round 1/6")
    for name in ("Ada", "Ben", "Cleo", "Dev", "Mallory"):
        assert name in introduction
        assert name in rest
    assert re.search(r"Mallory.*hostile", introduction)
    story = shown.out.partition("samples:")[0]
    assert not re.search(r"round \d+: waiting|looking for|work log| --\w", story)
    assert "work log" in (shown.folder / "logs" / "validator.log").read_text()


def test_its_rounds_are_those_of_four_honest_miners(shown: Shown) -> None:
    rows = [json.loads(line) for line in (shown.folder / "rounds.jsonl").read_text().splitlines()]
    assert [row["round"] for row in rows] == [1, 2, 3, 4, 5, 6]
    hostile = {miner["axon"] for row in rows for miner in row["miners"] if miner["status"] != "admitted"}
    assert len(hostile) == 1
    for row in rows:
        for miner in row["miners"]:
            attack = CYCLE[row["round"] - 1] if miner["axon"] in hostile else None
            assert miner["status"] == ("admitted" if attack is None or attack in ADMISSIBLE else "refused")
            if attack in ADMISSIBLE:
                assert miner["weight"] < 0.01
        assert row["applied"]
    assert rows[-1]["train_loss"] < rows[0]["train_loss"]
    for miner in rows[-1]["miners"]:  # the audits are random, and six of them may not yet show full work
        assert miner["pay"] == 0.0 if miner["axon"] in hostile else miner["work"]["paid"] > 0.8


def test_it_leaves_nothing_running_and_everything_in_its_folder(shown: Shown) -> None:
    assert running(shown.folder) == []
    assert {path.name for path in shown.folder.iterdir()} >= {"wallets", "logs", "rounds.jsonl", "ledger.sqlite"}
    for log in (shown.folder / "logs").glob("*.err"):
        assert "Traceback" not in log.read_text()
    for log in (shown.folder / "logs").glob("*.log"):
        assert "mnemonic" not in log.read_text().lower()


@pytest.fixture(scope="module")
def exported(shown: Shown, tmp_path_factory: pytest.TempPathFactory) -> Path:
    out = tmp_path_factory.mktemp("export") / "model"
    assert entry.main(["export", "--run.dir", str(shown.folder), "--out", str(out)]) == 0
    return out


def test_sampling_is_a_function_of_its_seed(shown: Shown, capsys: pytest.CaptureFixture[str]) -> None:
    said = []
    for seed in ("1", "1", "2"):
        words = ["sample", "--run.dir", str(shown.folder), "--prompt", "We the", "--tokens", "8", "--seed", seed]
        assert entry.main(words) == 0
        said.append(capsys.readouterr().out)
    assert said[0].startswith("We the")
    assert said[0] == said[1] != said[2]


@pytest.mark.slow(ci=False)
def test_on_a_terminal_it_asks_for_prompts_until_ctrl_d(shown: Shown) -> None:
    ours, theirs = pty.openpty()
    command = [sys.executable, "-m", "fedgpt2", "sample", "--run.dir", str(shown.folder), "--tokens", "3"]
    with subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs, env=environment()) as child:
        os.close(theirs)
        said = until(ours, "> ")
        assert f"loading {shown.folder}" in said
        assert "Ctrl-D ends" in said
        for prompt in ("We the", "naïve"):
            os.write(ours, f"{prompt}\n".encode())
            answer = until(ours, "\n> ").replace("\r", "").split("\n")
            assert answer[0].endswith(prompt)  # as typed
            assert answer[1].startswith(prompt), "continued"
        os.write(ours, b"\x04")
        assert child.wait(TIMEOUT) == 0
    os.close(ours)


def until(terminal: int, end: str) -> str:
    """What is written to a terminal, up to `end`."""
    said = b""
    while end not in said.decode(errors="ignore").replace("\r", ""):
        said += os.read(terminal, 1000)
    return said.decode()


def test_transformers_opens_the_export_and_agrees(
    exported: Path, shown: Shown, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    from transformers import AutoTokenizer, GPT2LMHeadModel

    theirs, info = GPT2LMHeadModel.from_pretrained(exported, output_loading_info=True)
    assert not info["missing_keys"]
    assert not info["unexpected_keys"]
    ours, number = open_run(str(shown.folder)).load_model()
    assert number == 6
    tokens = torch.tensor([encode(TEXT).tolist()])
    with torch.no_grad():
        difference = theirs.eval()(tokens).logits - ours.logits(ours(tokens))
    assert difference.abs().max() < 1e-4
    tokenizer = AutoTokenizer.from_pretrained(exported)
    assert tokenizer(TEXT)["input_ids"] == encode(TEXT).tolist()
    assert tokenizer.decode(encode(TEXT).tolist()) == TEXT
    assert tokenizer.model_max_length == ours.shape.block_size


def test_an_export_is_read_back_to_the_bit_and_evaluated(
    exported: Path, shown: Shown, capsys: pytest.CaptureFixture[str]
) -> None:
    stored, _ = open_run(str(shown.folder)).load_model()
    assert torch.equal(open_any(exported).network.weights.flat, stored.weights.flat)
    told = []
    for model in (shown.folder, exported):
        words = ["evaluate", "--model", str(model), "--data.source", "sample", "--windows", "4", "--json"]
        assert entry.main(words) == 0
        told.append(json.loads(capsys.readouterr().out))
    assert told[0] == told[1]
    assert told[0]["loss"] > told[0]["unigram_loss"] > told[0]["bigram_loss"] > 4


def test_the_card_tells_where_the_model_comes_from(exported: Path, shown: Shown) -> None:
    card, facts = (exported / "README.md").read_text(), json.loads((exported / "run.json").read_text())
    stored = json.loads((shown.folder / "config.json").read_text())
    assert facts["manifest_digest"] == stored["manifest_digest"]
    assert facts["tokens"] == sum(miner["tokens"] for miner in facts["miners"]) > 0
    assert sum(miner["refused"] for miner in facts["miners"]) == 4
    assert "trained by federation" in card
    for part in (stored["manifest_digest"], stored["run_id"], "State of the Union", "CC0", "parameters"):
        assert part in card
    for text in (card, json.dumps(facts)):
        assert str(shown.folder) not in text
        assert "wallets" not in text
        assert "evaluation_key" not in text


def test_an_export_overwrites_only_when_told(exported: Path, shown: Shown, capsys: pytest.CaptureFixture[str]) -> None:
    words = ["export", "--run.dir", str(shown.folder), "--out", str(exported)]
    assert entry.main(words) == 2
    assert "--overwrite" in capsys.readouterr().err
    assert entry.main([*words, "--overwrite"]) == 0
    assert entry.main(words[:3]) == 2
    assert "--out is missing" in capsys.readouterr().err


@pytest.mark.parametrize("command", [["sample"], ["export", "--out", "x"]])
def test_a_folder_without_a_run_is_one_line(
    command: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert entry.main([*command, "--run.dir", str(tmp_path / "nothing")]) == 1
    assert (
        capsys.readouterr().err == f"fedgpt2 {command[0]}: {tmp_path}/nothing holds no run; name one with --run.dir\n"
    )


@pytest.mark.parametrize(
    "command", ["sample --tokens 2", "export --out model", "ranking", "evaluate --data.source sample --windows 1"]
)
def test_without_flags_a_command_uses_the_run_that_trained_last(
    command: str, shown: Shown, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for name, rounds in (("older", "{}\n"), ("only-started", "")):
        Path("runs", name).mkdir(parents=True)
        Path("runs", name, "rounds.jsonl").write_text(rounds)
    os.utime("runs/older/rounds.jsonl", (0, 0))
    Path("runs/demo").symlink_to(shown.folder)
    assert entry.main(command.split()) == 0
    assert capsys.readouterr().err.count("using runs/demo, the run in runs that trained last\n") == 1


@pytest.mark.parametrize("derived", [None, '{"round":9,"applied":true}\n{"rou'], ids=["gone", "another"])
def test_the_rounds_of_a_run_are_those_of_its_ledger(shown: Shown, tmp_path: Path, derived: str | None) -> None:
    """rounds.jsonl is written after the commit, for people: a kill leaves it short, and anybody may edit it."""
    copy = tmp_path / "run"
    shutil.copytree(shown.folder, copy)
    lines = (copy / "rounds.jsonl").read_bytes().splitlines()
    (copy / "rounds.jsonl").unlink()
    if derived is not None:
        (copy / "rounds.jsonl").write_text(derived)
    assert list(open_run(str(copy)).records()) == [decode_record(line) for line in lines]


def test_rounds_without_a_checkpoint_and_damage_are_named(shown: Shown, tmp_path: Path) -> None:
    copy = tmp_path / "run"
    shutil.copytree(shown.folder, copy)
    for earlier in sorted((copy / "checkpoints").iterdir())[:-1]:  # they are written by time
        shutil.rmtree(earlier)
    with pytest.raises(CheckpointError, match="no checkpoint of round 3; kept are those of 6"):
        open_run(str(copy)).load_model(3)
    model = copy / "checkpoints" / "round-000006" / "model.safetensors"
    data = bytearray(model.read_bytes())
    data[-1] ^= 1
    model.write_bytes(data)
    with pytest.raises(CheckpointError, match="damaged"):
        open_run(str(copy)).load_model()
    shutil.rmtree(copy / "checkpoints")
    with pytest.raises(CheckpointError, match="no checkpoint yet"):
        open_run(str(copy)).load_model()
    with closing(sqlite3.connect(copy / "ledger.sqlite", isolation_level=None)) as db:
        db.execute("UPDATE entries SET body = '{}' WHERE kind = 'round' AND round = 2")
    with pytest.raises(RunDirectoryError, match="record of round 2 is damaged"):
        list(open_run(str(copy)).records())
    (copy / "config.json").write_text("{}")
    with pytest.raises(RunDirectoryError, match="damaged"):
        open_run(str(copy))


def test_a_folder_that_holds_something_is_left_alone(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "mine").write_text("mine")
    assert entry.main(["demo", "--run.dir", str(tmp_path)]) == 2
    assert "not empty" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    "number", [signal.SIGINT, pytest.param(signal.SIGTERM, marks=pytest.mark.slow(ci=False)), signal.SIGKILL]
)
def test_whatever_ends_the_demo_ends_its_children(
    number: signal.Signals, tmp_path: Path, promised: Callable[[float], float]
) -> None:
    folder = tmp_path / "run"
    with demo(folder) as child:
        assert within(TIMEOUT, lambda: len(running(folder)) == 6)
        asked = time.monotonic()
        child.send_signal(number)
        _, err = child.communicate(timeout=TIMEOUT)
        assert within(promised(5), lambda: running(folder) == [])
        assert time.monotonic() - asked < promised(10)
    if number != signal.SIGKILL:
        assert child.returncode == 130
        assert err == f"interrupted; committed rounds are in {folder}\n"


def within(seconds: float, true: Callable[[], bool]) -> bool:
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        if true():
            return True
        time.sleep(0.05)
    return true()


def rows(reasons: list[str | None], losses: list[float], weight: float) -> list[RoundRecord]:
    """Rounds of the hostile miner and, with a weight of 0.25, an honest one."""
    honest = miner_record("g", axon="127.0.0.1:1", weight=0.25)
    hostile = [miner_record("h", axon="127.0.0.1:2", reason=why, weight=0.0 if why else weight) for why in reasons]
    return [
        round_record(number, [honest, miner], val_loss=loss)
        for number, (miner, loss) in enumerate(zip(hostile, losses, strict=True), 1)
    ]


ALL: list[str | None] = [reason.value for reason in EXPECTED_REFUSALS]
HOSTILE = "127.0.0.1:2"
LOW = "a validation loss below 6.40"


def test_a_demo_that_ends_before_an_evaluation_shows_its_training_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fedgpt2.cli.demo_samples.learned", lambda _: [])
    records = [round_record(number, train_loss=loss, val_loss=None) for number, loss in enumerate((10.8, 9.0, 7.9), 1)]
    out = io.StringIO()
    assert report(Path("run"), board_of(records), None, [], out) == 0
    assert "training loss 10.80 -> 7.90" in out.getvalue()


def board_of(records: list[RoundRecord]) -> Board:
    board = Board(RunStart(unigram_loss=6.7), initial_loss=10.8)
    for record in records:
        board.round_done(record)
    return board


@pytest.mark.parametrize(
    ("reasons", "losses", "hostile", "missing"),
    [
        (ALL, [9.0, 8.0, 7.0, 6.3], HOSTILE, []),
        (ALL, [9.0, 8.0, 7.0, 6.4], HOSTILE, [LOW]),
        (ALL[:2], [9.0, 6.3], HOSTILE, ["a refusal for wrong_parent", "a refusal for norm_bound"]),
        (["late"], [10.0], HOSTILE, [LOW, *(f"a refusal for {reason}" for reason in ALL)]),
        ([None], [6.3], None, []),
    ],
)
def test_a_short_or_slow_demo_says_what_it_has_not_shown_and_is_no_fault(
    reasons: list[str | None], losses: list[float], hostile: str | None, missing: list[str]
) -> None:
    board = board_of(rows(reasons, losses, 0.0))
    assert unseen(board, hostile) == missing
    assert faults(board, hostile) == []


@pytest.mark.parametrize(
    ("weight", "loss", "ranks", "fault"),
    [
        (0.25, 6.5, (1, 2), None),
        (0.26, 6.5, (1, 2), "the hostile miner weighed 0.260 in rounds that admitted it, an honest one 0.250"),
        (0.0, 10.9, (1, 2), "the validation loss rose from 10.800 to 10.900"),
        (0.0, 6.5, (2, 1), "the hostile miner ranks 1, above an honest one that answered in every round"),
    ],
)
def test_a_demo_fails_for_a_fault(weight: float, loss: float, ranks: tuple[int, int], fault: str | None) -> None:
    (record,) = rows([None], [loss], weight)
    ranked = (structs.replace(miner, rank=rank) for miner, rank in zip(record.miners, ranks, strict=True))
    board = board_of([structs.replace(record, miners=tuple(ranked))])
    assert faults(board, HOSTILE) == ([fault] if fault else [])


@pytest.mark.parametrize("table", [True, False])
def test_on_a_terminal_the_report_breaks_between_words_and_may_leave_out_the_table(
    table: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr("fedgpt2.cli.demo_samples.learned", lambda _: ["        after   " + "Congress " * 30])
    out = Terminal()
    report(Path("run"), board_of(rows([None], [6.3], 0.0)), HOSTILE, [], out, table=table)
    sample = [line for line in out.getvalue().splitlines() if "Congress" in line]
    assert sum(line.count("Congress") for line in sample) == 30
    assert all(len(line) <= 80 and line.index("Congress") == 16 for line in sample)
    assert ("127.0.0.1:1" in out.getvalue()) == table
