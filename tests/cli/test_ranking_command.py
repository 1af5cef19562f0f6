"""`fedgpt2 ranking`: the table, a miner's rounds, replays, and an edited ledger."""

import json
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
from bittensor.sp_core import Keypair
from rich.cells import cell_len

from fedgpt2.cli import main as entry
from fedgpt2.cli.ranking import changes_of
from fedgpt2.errors import UsageError
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.messages import Envelope, Receipt, decode, encode
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.validator.ranking.table import ranks
from tests.cli.conftest import environment
from tests.support.hostile_names import ADA, NAMES, RIVAL, is_harmless, write_named_run
from tests.validator.ranking.runs import SENDER, edit, write_run
from tests.validator.ranking.worlds import checked_rounds, refused

GOOD, POOR, HOSTILE = "5Good", "5Poor", "5Hostile"
FIELDS = {"hotkey", "rank", "rating", "sigma", "weight", "reliability", "refusals"}


def world(rounds: int = 10) -> list[RoundRecord]:
    return checked_rounds({GOOD: 1.0, "5Fair": 0.9, POOR: 0.7}, rounds, others=[refused(HOSTILE, "norm_bound")])


@pytest.fixture
def run(tmp_path: Path) -> Path:
    write_run(tmp_path / "run", world())
    return tmp_path / "run"


def asked(run: Path, capsys: pytest.CaptureFixture[str], *words: str, code: int = 0) -> str:
    assert entry.main(["ranking", "--run.dir", str(run), *words]) == code
    said = capsys.readouterr()
    return said.out if code == 0 or said.out else said.err


def test_the_table_is_printed_best_first(run: Path, capsys: pytest.CaptureFixture[str]) -> None:
    lines = asked(run, capsys).splitlines()
    assert lines[0] == "Ranking after round 10"
    assert [line.split()[1] for line in lines[2:6]] == [GOOD, "5Fair", POOR, HOSTILE]
    assert "10,000 tokens verified" in lines[2]
    assert all(words in lines[5] for words in ("no pay", "refused in 10 rounds"))


def test_json_has_the_fields_of_the_contract(run: Path, capsys: pytest.CaptureFixture[str]) -> None:
    answer = json.loads(asked(run, capsys, "--json"))
    assert answer["round"] == 10
    assert all(set(miner) >= FIELDS for miner in answer["miners"])
    assert [miner["rank"] for miner in answer["miners"]] == [1, 2, 3, 4]
    assert answer["miners"][-1] == {**answer["miners"][-1], "hotkey": HOSTILE, "refusals": 10, "weight": 0.0}


def test_a_replay_is_the_live_table_to_the_bit(run: Path, capsys: pytest.CaptureFixture[str]) -> None:
    live, again = json.loads(asked(run, capsys, "--json")), json.loads(asked(run, capsys, "--json", "--replay"))
    assert again["miners"] == live["miners"]
    assert again["replay"] == {"rounds": 10, "kept": 0, "changes": {}, "differences": [], "rounding": 0}
    assert "every score, rating and pay equals the recorded one, to the bit" in asked(run, capsys, "--replay")


@pytest.mark.parametrize("sql", ["DELETE FROM meta WHERE key = 'ranking'"])
def test_it_works_without_the_ratings(run: Path, capsys: pytest.CaptureFixture[str], sql: str) -> None:
    live = asked(run, capsys, "--json")
    with sqlite3.connect(run / "ledger.sqlite") as db:
        db.execute(sql)
    db.close()
    assert asked(run, capsys, "--json") == live
    assert json.loads(asked(run, capsys, "--json", "--replay"))["replay"]["differences"] == []


def test_other_settings_are_ranked_by_and_compared(run: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for second in ("ranking.memory=9", "--set=ranking.memory=9"):
        answer = json.loads(asked(run, capsys, "--replay", "--json", "--set", "ranking.period=2", second))
        assert answer["replay"]["changes"] == {"period": 2, "memory": 9}
        assert answer["replay"]["differences"]
    said = asked(run, capsys, "--replay", "--set", "ranking.period=2", "--set", "ranking.memory=9")
    assert "With ranking.period=2, ranking.memory=9 instead of the run's settings:" in said
    assert asked(run, capsys, "--json") == asked(run, capsys, "--json")  # nothing was written


@pytest.mark.parametrize(
    ("word", "complaint"),
    [
        ("ranking.periot=1", "did you mean ranking.period"),
        ("period=1", "not a setting of ranking"),
        ("ranking.period", "as in ranking.period=VALUE"),
        ("ranking.discount=x", "ranking.discount x: not a number"),
        ("ranking.discount=nan", "not a finite number"),
        ("ranking.memory=0", "at least 1"),
        ("ranking.discount=9", "at most 1"),
        ("ranking.tokens=5", "cannot measure again"),
        ("ranking.rule=off", "cannot measure again"),
    ],
)
def test_an_unknown_setting_or_a_wrong_value_is_refused(word: str, complaint: str) -> None:
    with pytest.raises(UsageError, match=complaint):
        changes_of([word])


def test_set_needs_replay(run: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert "add --replay" in asked(run, capsys, "--set", "ranking.period=1", code=2)


def test_one_miners_rounds(run: Path, capsys: pytest.CaptureFixture[str]) -> None:
    lines = asked(run, capsys, "--miner", "5Ho").splitlines()
    assert lines[0] == f"Rounds of {HOSTILE}"
    assert len(lines) == 2 + 10
    assert "norm_bound" in lines[-1]
    answer = json.loads(asked(run, capsys, "--miner", GOOD, "--json"))
    assert answer["hotkey"] == GOOD
    assert [row["round"] for row in answer["rounds"]] == list(range(1, 11))
    ratings = [(row["rating_before"], row["rating_after"]) for row in answer["rounds"]]
    assert all(ratings[i][1] == ratings[i + 1][0] for i in range(9))
    assert "4 hotkeys of this run start with it" in asked(run, capsys, "--miner", "5", code=2)
    assert "no hotkeys of this run start with it" in asked(run, capsys, "--miner", "6", code=2)


def test_an_edited_row_is_found_and_named(run: Path, capsys: pytest.CaptureFixture[str]) -> None:
    edit(run, 4, lambda row: row["evidence"]["checks"][0].update(cosine=0.5))
    for words in ([], ["--replay"], ["--json"], ["--miner", GOOD]):
        said = asked(run, capsys, *words, code=1)
        assert "was edited: entry 4 (round 4) does not follow from the hash chain" in said
        assert said.count("\n") == 1


@pytest.mark.parametrize(
    "sql",
    [
        "UPDATE entries SET kind = 'resume' WHERE seq = 4",
        "UPDATE entries SET round = 9 WHERE seq = 4",
        "DELETE FROM entries WHERE seq = 4",
    ],
)
def test_so_is_one_whose_place_was_changed(run: Path, capsys: pytest.CaptureFixture[str], sql: str) -> None:
    with sqlite3.connect(run / "ledger.sqlite") as db:
        db.execute(sql)
    db.close()
    assert "was edited: entry" in asked(run, capsys, code=1)


def stored(run: Path, signer: Signer) -> list[bytes]:
    """The lines that a miner stores for the receipts of a run."""
    with closing(Ledger(run / "ledger.sqlite")) as ledger:
        receipts = [msgspec.structs.replace(each, sender=signer.hotkey) for each in ledger.waiting_receipts()]
    return [encode(signer.seal("receipt", receipt)) for receipt in receipts]


def test_a_rewritten_ledger_contradicts_the_receipts(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    write_run(tmp_path / "true", world())
    write_run(tmp_path / "other", world()[:9])
    lines = stored(tmp_path / "true", Signer(Keypair.create_from_uri("//Validator")))
    file = tmp_path / "receipts.jsonl"
    file.write_bytes(b"\n".join(lines) + b"\n")
    said = asked(tmp_path / "true", capsys, "--receipts", str(file)).splitlines()
    assert said[-1] == f"The ledger agrees with {len(lines)} receipts of this run."
    assert "was rewritten" in asked(tmp_path / "other", capsys, "--receipts", str(file), code=1)


def test_receipts_are_compared_with_the_records(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    write_run(run := tmp_path / "run", world())
    signer = Signer(Keypair.create_from_uri("//Validator"))
    first, *others = (decode(line, Envelope) for line in stored(run, signer))
    receipt = decode(first.payload, Receipt)
    for changes, says in (
        ({"rating": 99.0}, f"the receipt for round {receipt.round} states another result than the ledger"),
        ({"work_id": "f" * 64}, "1 of them are for rounds that were discarded and run again"),
    ):
        changed = signer.seal("receipt", msgspec.structs.replace(receipt, **changes))
        (run / "receipts.jsonl").write_bytes(b"\n".join(map(encode, (changed, *others))))
        code = 1 if "rating" in changes else 0
        assert says in asked(run, capsys, "--receipts", str(run / "receipts.jsonl"), code=code)


@pytest.mark.parametrize(
    ("change", "says"),
    [
        (lambda line: line.replace(b"admitted", b"refused", 1), "line 1 is not a signed receipt: bad_signature"),
        (lambda line: line[:-9], "line 1 is not a signed receipt"),
        (lambda _line: b"", "no receipt of this run among 0 lines"),
    ],
)
def test_unusable_receipts_are_refused(
    run: Path, capsys: pytest.CaptureFixture[str], change: Callable[[bytes], bytes], says: str
) -> None:
    line = stored(run, Signer(Keypair.create_from_uri("//Validator")))[0]
    (run / "receipts.jsonl").write_bytes(change(line))
    assert says in asked(run, capsys, "--receipts", str(run / "receipts.jsonl"), code=2)
    assert "No such file" in asked(run, capsys, "--receipts", str(run / "none"), code=2)


def test_recorded_numbers_that_do_not_follow_are_listed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A validator that forged its own records, and chained them properly."""
    folder = tmp_path / "forged"
    table = write_run(folder, world(3), keep=False)
    ledger = Ledger(folder / "ledger.sqlite")
    last = [*ledger.records()][-1]
    miners = (msgspec.structs.replace(last.miners[0], rating=40.0), *last.miners[1:])
    ledger.commit_resume(2, 1)
    ledger.commit_round(msgspec.structs.replace(last, attempt=1, miners=miners), sender=SENDER)
    ledger.close()
    said = asked(folder, capsys, "--replay", code=1)
    assert "1 number differs" in said
    assert f"round 3 {GOOD} rating: 40.0 recorded" in said
    assert ranks(table)[0].hotkey == GOOD


def test_ratings_of_rounds_that_were_taken_back_are_not_shown(run: Path, capsys: pytest.CaptureFixture[str]) -> None:
    ledger = Ledger(run / "ledger.sqlite")
    ledger.commit_resume(6, 1)
    assert ledger.meta("ranking") is None
    ledger.close()
    assert json.loads(asked(run, capsys, "--json"))["round"] == 6


def test_a_run_without_evidence_says_so(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    write_run(tmp_path / "new", [])
    assert "no round was ranked yet" in asked(tmp_path / "new", capsys, code=1)
    assert "holds no run" in asked(tmp_path / "nothing", capsys, code=1)


@pytest.mark.slow
def test_help_is_quick_and_heavy_imports_wait(promised: Callable[[float], float]) -> None:
    began = time.monotonic()
    code = (
        "import sys; from fedgpt2.cli.main import main; main(['ranking', '--help']); assert 'numpy' not in sys.modules"
    )
    done = subprocess.run([sys.executable, "-c", code], env=environment(), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "--replay" in done.stdout
    assert time.monotonic() - began < promised(10)


def test_names_stand_beside_the_hotkeys_as_harmless_text(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    write_named_run(tmp_path)
    table = asked(tmp_path, capsys)
    assert is_harmless(table)
    rows = {hotkey: line for line in table.splitlines() for hotkey in NAMES if hotkey in line}
    assert (rows[ADA].split("  ")[0], rows[RIVAL].split("  ")[0]) == ("Ada", "Ada #2")
    assert len({cell_len(line.partition(hotkey)[0]) for hotkey, line in rows.items()}) == 1
    names = {miner["hotkey"]: miner["name"] for miner in json.loads(asked(tmp_path, capsys, "--json"))["miners"]}
    assert (names[ADA], names[RIVAL]) == ("Ada", "Ada #2")
    for miner in (RIVAL, "Ada #2"):
        assert asked(tmp_path, capsys, "--miner", miner).startswith(f"Rounds of Ada #2 ({RIVAL})")
