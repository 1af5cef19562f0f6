"""A site's owner sees a run's terms, and the rows under them, before anything of the rows is sent or spent."""

import re

import pytest

from fedgpt2.cli import join
from fedgpt2.cli.main import main
from fedgpt2.system.free_ports import free_ports
from tests.federation.program import MAIN, Forked, start_server
from tests.training.privacy.site import saved

pytestmark = pytest.mark.slow

WARDS = ["skin", "lung", "gut", "heart", "bone", "nerve", "eye"]
TASK = "Name the ward of a note."


def notes(first, count):
    return [
        {"note": f"Bed {number} is ill.", "diagnosis": f"d{number % 3}", "ward": WARDS[number % 7]}
        for number in range(first, first + count)
    ]


@pytest.fixture(scope="module")
def host(bases, tmp_path_factory):
    """The link and the terms' code of a host that waits for two more sites."""
    folder = tmp_path_factory.mktemp("host")
    (folder / "wards.txt").write_text("\n".join(WARDS))
    (port,) = free_ports(1)
    flags = {
        "data.source": saved(folder / "host.csv", notes(0, 50)),
        "data.column": "note,ward",
        "data.person": "none",
        "model.init": bases["gpt2"],
        "lora.rank": 2,
        "data.sites": 3,
        "terms.answers": "wards.txt",
        "terms.task": TASK,
        "validator.host": "127.0.0.1",
        "validator.port": port,
        "validator.address": f"127.0.0.1:{port}",
        "device": "cpu",
        "dashboard.port": 0,
    }
    start_server()
    argv = ["train", "--base.share", *(str(word) for name, value in flags.items() for word in (f"--{name}", value))]
    train = Forked("host", argv, folder, {"XDG_STATE_HOME": str(folder / "state")}, MAIN)
    try:
        link = re.search(r"fedgpt2://\S+", train.wait_for("fedgpt2://"))[0]
        yield link, train.wait_for("have the code").split()[-1]
    finally:
        train.kill()


@pytest.fixture
def site(host, tmp_path, monkeypatch):
    """Return the arguments of a site with the notes, whose answers are in the column `answer`."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    own = ["--data.own", saved(tmp_path / "own.csv", notes(100, 70)), "--data.person", "none", "--device", "cpu"]
    folders = ["--run.dir", str(tmp_path / "miner"), "--wallet.path", str(tmp_path / "keys")]
    yield lambda answer: [host[0], *own, *folders, "--data.column", f"note,{answer}"]
    assert not (tmp_path / "state" / "fedgpt2" / "privacy.sqlite").exists()
    assert not list(tmp_path.rglob("sent.log"))


@pytest.mark.parametrize("answer", ["ward", "diagnosis"])
def test_doctor_shows_the_whole_terms_and_whether_the_rows_fit_them(host, site, capsys, answer):
    code = main(["doctor", "join", *site(answer)])
    shown = capsys.readouterr().out
    for part in (TASK, ", ".join(WARDS), host[1], f"note + {answer}", "user 'Bed 1"):
        assert part in shown
    if answer == "ward":
        assert "'skin' 10" in shown
        assert code == 0
    else:
        assert "70 of your 70 records have an answer that is not on the run's list" in shown
        assert code == 1


@pytest.mark.parametrize("typed", ["", "no", " Yes"])
def test_join_in_a_terminal_asks_and_then_pins_what_was_shown(host, site, capsys, monkeypatch, typed):
    started = []
    monkeypatch.setattr(join, "can_ask", lambda: True)
    monkeypatch.setattr(join, "run_miner", lambda config, **_: started.append(config.terms.code))
    monkeypatch.setattr("builtins.input", lambda _question: typed)
    assert main(["join", *site("diagnosis")]) == 0
    shown = capsys.readouterr().out
    assert TASK in shown
    assert "WARNING" in shown
    assert started == [host[1]] * (typed == " Yes")


def test_verify_tries_a_file_under_the_flags_of_the_terms(tmp_path, capsys):
    (tmp_path / "wards.txt").write_text("\n".join(ward.upper() for ward in WARDS[1:]))
    file = saved(tmp_path / "own.csv", [*notes(0, 70), *(each | {"ward": "gut"} for each in notes(0, 35))])
    flags = ["--data.source", file, "--data.column", "note,ward", "--data.person", "none", "--data.sites", "3"]
    assert main(["data", "verify", *flags, "--terms.answers", str(tmp_path / "wards.txt")]) == 0
    lines = dict(re.findall(r"(?m)^(.{10}) (.*)", capsys.readouterr().out))
    lines = {subject.strip(): line for subject, line in lines.items()}
    assert lines["left out"].startswith("10 of your records (such as line 2)")
    assert "'skin' 10 (not listed)" in lines["answers"]
    assert "diagnosis" in lines["unread"]
    assert "nothing" in lines["budget"]
