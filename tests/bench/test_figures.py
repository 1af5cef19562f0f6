"""The figures of the README, of docs/results.md and of the studies are those of the records."""

import json
import re
import shutil
from pathlib import Path

import pytest

import figures
import optimizers
import robustness
from trials.cells import ATTACKS, plan
from trials.table import ResultTable
from trials.twins import completed

README, PAGE = figures.ROOT / "README.md", figures.ROOT / "docs" / "results.md"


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
    assert len(shown) > 15
    assert shown <= page


def test_the_readme_equals_the_records():
    text = headlines(README.read_text())
    for name, row, words in (
        ("transport-small", "fedgpt2", "| {:.2f} s;"),
        ("transport-small", "encrypted", "encrypted {:.2f} s |"),
        ("transport-small", "tcp", "bare TCP {:.2f} s"),
        ("transport-small", "aiohttp", "safetensors {:.1f} s"),
        ("compute-small", "fedgpt2", "| bf16 {:.1f} s"),
        ("compute-small", "transformers.sdpa.bf16", "transformers: bf16 {:.1f} s"),
    ):
        rows = {each["name"]: each for each in json.loads(record(figures.RESULTS, name).read_text())["rows"]}
        assert words.format(rows[row]["seconds"]["median"]) in text


def test_the_readme_has_the_worst_progress_and_the_cost_of_checks():
    text = headlines(README.read_text())
    cells = [json.loads(line) for line in (figures.RESULTS / "pay.jsonl").read_text().splitlines()]
    falls = {row["cell"]: row["unigram"] - row["loss"] for row in cells if "gradients attack " in row["cell"]}
    alone = falls.pop("gradients attack absent")
    assert f"{len(falls)} attacks, {100 * min(falls.values()) / alone:.1f} % of the progress" in text
    streamed = map(json.loads, (figures.RESULTS / "robustness-streaming.jsonl").read_text().splitlines())
    falls = {row["cell"]: row["first_loss"] - row["loss"] for row in streamed}
    assert f"{100 * min(falls.values()) / falls['absent']:.1f} % with streaming" in text
    largest = json.loads(record(figures.RESULTS, "real-size").read_text())["rows"][-1]
    assert f"checks for {100 * largest['honest_cost']:.1f} %" in text
    assert not any(row["commit"].endswith("-dirty") for row in cells)


def test_the_attacks_on_the_rule_by_places_equal_their_records():
    text = (figures.ROOT / "studies" / "measurements.md").read_text().partition("## Attacks")[2].partition("\n## ")[0]
    table = ResultTable.read(robustness.TABLE).rows
    attacked = [
        row.final_val_loss / min(table[f"default-gate-{free}-{name[-1]}"].final_val_loss for free in ("none", "absent"))
        for name, row in table.items()
        if name.startswith("default-gate-")
    ]
    assert f"| 3 | {100 * (max(attacked) - 1):.1f} % |" in text
    assert ("dirty" in text or "uncommitted" in text) == any(row.commit.endswith("-dirty") for row in table.values())


def test_a_new_record_changes_both_pages(results):
    path = record(results, "learns")
    path.write_text(json.dumps(json.loads(path.read_text()) | {"final_val_loss": 4.321, "commit": "abc1234-dirty"}))
    pages = figures.pages(results)
    assert "held-out loss 4.32" in pages[README]
    assert "a loss of 4.32" in pages[PAGE]
    assert "commit abc1234-dirty" in pages[PAGE]


def test_a_superseded_record_is_refused(results):
    shutil.copy(record(results, "learns"), results / "learns-2999-01-01.json")
    with pytest.raises(ValueError, match="remove the older one"):
        figures.pages(results)


def test_every_record_is_on_a_page():
    pages = "".join(page.read_text() for page in figures.PAGES)
    templates = "".join((figures.HERE / "templates" / page.name).read_text() for page in figures.PAGES)
    for path in figures.RESULTS.glob("*.json"):
        name = path.stem[: -len("-2026-01-01")].replace("-", "_")
        assert f"{{{name}[source]}}" in templates, path.name
        assert json.loads(path.read_text())["commit"] in pages


def test_the_study_of_attacks_is_current(tmp_path, monkeypatch):
    recorded, cells, table = robustness.PAGE.read_text(), plan(ATTACKS), ResultTable.read(robustness.TABLE)
    monkeypatch.setattr(robustness, "PAGE", Path(shutil.copy(robustness.PAGE, tmp_path)))
    found, flags = completed(table.finished(cells), cells), table.flags[: table.flags.index("after")]
    robustness.write(robustness.summary(found, flags), found, flags)
    assert robustness.PAGE.read_text() == recorded


@pytest.mark.parametrize("name", optimizers.STUDIES)
def test_the_study_of_optimizers_is_current(name):
    table = ResultTable.read(figures.RESULTS / f"optimizers-{name}.jsonl")
    assert "\n".join(optimizers.page(optimizers.STUDIES[name], table)) in optimizers.PAGE.read_text()
