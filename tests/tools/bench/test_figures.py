"""The figures of the README and of docs/results.md are those of the records."""

import json
import re
import shutil
from pathlib import Path

import pytest

from benchmarks import figures, recipes
from benchmarks.figures import PAGE, README
from benchmarks.home_links.speedup_figures import Baseline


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


def test_a_new_record_changes_both_pages(results):
    path = record(results, "busy-two")
    path.write_text(json.dumps(json.loads(path.read_text()) | {"bare_hours": 43.21, "commit": "abc1234-dirty"}))
    pages = figures.pages(results)
    assert "43.2 hours" in pages[README]
    assert "43.2 hours" in pages[PAGE]
    assert "commit abc1234-dirty" in pages[PAGE]


def test_the_recipes_print_the_table_of_the_readme_with_what_they_measured():
    assert recipes.readme_table([]) in README.read_text()
    tuned = {"train": {"seconds": 771, "gb": 7.7}, "loop": {"seconds": 661, "gb": 6.6}}
    projected = {"cpu": {"hours": 12.3}, "bare_hours": 45.6}
    rows = [{"name": "distilgpt2", "measured": tuned}, {"name": "two-miners", "measured": projected}]
    table = recipes.readme_table(rows)
    assert all(figure in table for figure in ("771 s", "7.7 GB", "661 s", "6.6 GB", "12.3 hours", "45.6 hours"))


def test_the_readme_has_the_line_that_the_recipes_run():
    assert recipes.readme_line("MODEL") == ["train", "--data.source", "my.txt", "--model.init", "MODEL"]


def test_a_superseded_record_is_refused(results):
    shutil.copy(record(results, "busy-two"), results / "busy-two-2999-01-01.json")
    with pytest.raises(ValueError, match="remove the older one"):
        figures.pages(results)


def test_every_record_is_on_a_page():
    page = PAGE.read_text()
    template = (figures.HERE / "templates" / PAGE.name).read_text()
    for path in figures.RESULTS.glob("*.json"):
        name = path.stem[: -len("-2026-01-01")].replace("-", "_")
        assert f"{{{name}[source]}}" in template, path.name
        assert json.loads(path.read_text())["commit"] in page


def test_a_speed_up_is_corrected_for_a_small_difference_in_loss_only():
    runs = [(1, 100, 3.02), (2, 100, 2.98), (1, 200, 2.98)]  # twice the tokens lower the loss by 0.04
    loop = Baseline.of([{"seed": seed, "tokens": count, "seconds": count, "loss": loss} for seed, count, loss in runs])
    speedups = [loop.speedup({"loss": loss, "seconds": 25}) for loss in (3.02, 3.0, 2.96, 2.0)]
    assert speedups == pytest.approx([4 / 2**0.5, 4, 8, 8])
    with pytest.raises(ValueError, match="more tokens"):
        loop.speedup({"group": "eight", "loss": 3.05, "seconds": 25})
