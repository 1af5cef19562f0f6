"""The figures of the README and of docs/results.md are those of the records."""

import json
import re
import shutil
from pathlib import Path

import pytest

from benchmarks import figures
from benchmarks.figures import FURTHER, PAGE, README
from benchmarks.race.table import store_row
from tests.support.race import PAIR, RIVAL, row, run


@pytest.fixture
def results(tmp_path):
    return shutil.copytree(figures.RESULTS, tmp_path / "results")


def headlines(readme: str) -> str:
    begin, end = figures.MARKERS
    return readme.split(begin)[1].split(end)[0]


def record(folder: Path, name: str) -> Path:
    (path,) = folder.glob(f"{name}-2*.json")
    return path


def test_the_pages_are_current():
    for path, text in figures.pages(figures.RESULTS).items():
        assert path.read_text(encoding="utf-8") == text, "run `make docs`"


def test_the_readme_repeats_only_figures_of_the_page():
    shown, page = (set(re.findall(r"\d+\.\d+", text)) for text in (headlines(README.read_text()), PAGE.read_text()))
    assert shown
    assert shown <= page


def test_the_page_has_the_progress_under_each_attack():
    rows = map(json.loads, (figures.RESULTS / "robustness-streaming.jsonl").read_text().splitlines())
    falls = {row["cell"]: row["first_loss"] - row["loss"] for row in rows}
    alone = falls.pop("absent")
    assert falls
    for attack, fall in falls.items():
        assert f"| {attack} | {100 * fall / alone:.1f} % |" in PAGE.read_text()


@pytest.mark.parametrize("name", ["detection", "strategies", "subnet"])
def test_the_runs_on_pay_are_of_committed_code(name):
    assert "-dirty" not in (figures.RESULTS / f"{name}.jsonl").read_text()


@pytest.mark.slow
def test_new_records_change_the_pages(results):
    (results / "race.jsonl").unlink()
    store_row(results / "race.jsonl", row(run(PAIR, {115.8: 4.0}), run(RIVAL, {500: 4.0})))
    pages = figures.pages(results)
    for page in (README, PAGE):
        assert "7.77" in pages[page]


def test_a_superseded_record_is_refused(results):
    shutil.copy(record(results, "states"), results / "states-2999-01-01.json")
    with pytest.raises(ValueError, match="remove the older one"):
        figures.pages(results)


def test_every_record_is_on_a_page():
    page = PAGE.read_text() + FURTHER.read_text()
    template = "".join((figures.HERE / "templates" / each.name).read_text() for each in (PAGE, FURTHER))
    for path in figures.RESULTS.glob("*-2*.json"):
        name = path.stem[: -len("-2026-01-01")].replace("-", "_")
        assert f"{{{name}[" in template, path.name
        assert json.loads(path.read_text())["commit"] in page
