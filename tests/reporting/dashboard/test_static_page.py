"""The page as files for a web host: it has the contributors, and nothing private."""

import json
from pathlib import Path

import pytest

from fedgpt2.cli.main import main
from fedgpt2.errors import UsageError
from fedgpt2.reporting.dashboard.static_page import write_page
from fedgpt2.reporting.observe.observer import RunStart
from fedgpt2.run.invitations import changing
from tests.support.hostile_names import ADA, NAMES, PRIVATE, RIVAL, is_harmless, write_named_run


@pytest.fixture
def run(tmp_path: Path) -> Path:
    write_named_run(tmp_path / "run")
    return tmp_path / "run"


def test_the_files_have_the_contributors_and_nothing_private(run: Path, tmp_path: Path) -> None:
    with changing(run) as invitations:
        secret = invitations.add(1).secret
    start = RunStart(run_dir=str(run), model="tiny", source=f"text:/{PRIVATE[1]}", axons=(f"{PRIVATE[0]}:8091",))
    out = tmp_path / "site" / "page"
    write_page(run, start, out)
    texts = {file: file.read_text(encoding="utf-8") for file in out.rglob("*") if file.is_file()}
    assert not [part for part in (*PRIVATE, secret, str(tmp_path)) if any(part in text for text in texts.values())]
    assert is_harmless(texts[out / "page.json"])
    data = json.loads(texts[out / "page.json"])["run"]
    assert (data["names"][ADA], data["names"][RIVAL], len(data["rounds"])) == ("Ada", "Ada #2", 3)
    miners = [dict(zip(data["columns"]["miners"], row, strict=True)) for row in data["miners"]]
    assert [miner["tokens"] for miner in miners[:2]] == [3 * 1024, 3 * 2048]
    last = json.loads(texts[out / "miners" / f"{len(NAMES)}.json"])["rounds"]
    assert [(each["round"], each["record"]["reason"]) for each in last] == [(number, "cut_off") for number in (3, 2, 1)]


def test_it_writes_over_an_earlier_page_but_not_among_other_files(run: Path, tmp_path: Path) -> None:
    out = tmp_path / "page"
    (out / ".git").mkdir(parents=True)
    for model in ("first", "second"):
        write_page(run, RunStart(model=model), out)
    assert json.loads((out / "page.json").read_text())["run"]["start"]["model"] == "second"
    for other in (run, run / "config.json"):
        with pytest.raises(UsageError, match="new or empty folder"):
            write_page(run, RunStart(), other)
    assert not (run / "index.html").exists()


def test_the_command_writes_the_page_and_ends(run: Path, tmp_path: Path) -> None:
    assert main(["dashboard", "--run.dir", str(run), "--out", str(tmp_path / "site")]) == 0
    assert (tmp_path / "site" / "index.html").is_file()


@pytest.mark.slow
def test_the_page_of_a_run_on_ones_own_file_has_its_baselines(words: Path, tmp_path: Path, short_samples: None) -> None:
    run = ["--run.dir", str(tmp_path / "run")]
    small = ["--model.preset", "1x1x8x16", "--model.vocabulary", "280", "--miners", "1", "--rounds", "1"]
    assert main(["simulate", "--data.source", str(words), *small, *run]) == 0
    assert main(["dashboard", *run, "--out", str(tmp_path / "site")]) == 0
    start = json.loads((tmp_path / "site" / "page.json").read_text())["run"]["start"]
    assert 0 < start["bigram_loss"] < start["unigram_loss"]
