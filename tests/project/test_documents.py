"""The documentation: its commands have flags that exist, its pages are complete, and its links have targets."""

import re
from pathlib import Path

import pytest
from prometheus_client import generate_latest

from fedgpt2.cli.commands import COMMANDS
from fedgpt2.cli.parsing import parse
from fedgpt2.miner.metrics import MinerMetrics
from fedgpt2.reporting.dashboard.history import History
from fedgpt2.reporting.dashboard.prometheus import exposition
from tests.support.documents import ROOT, blocks
from tests.support.records import miner_record, round_record

PAGES = sorted((ROOT / "docs").glob("*.md"))
OUTSIDE_THE_SITE = sorted(
    page for name in (".", "spec", "studies", "benchmarks") for page in (ROOT / name).glob("*.md")
)


@pytest.mark.parametrize("page", [ROOT / "README.md", *PAGES], ids=lambda page: page.stem)
def test_every_command_has_flags_that_exist(page: Path) -> None:
    for block in blocks(page):
        for words in block.commands():
            name = next(name for name in (" ".join(words[:2]), words[0]) if name in COMMANDS)
            flags = words[len(name.split()) + len(COMMANDS[name].arguments.split()) :]
            parse(COMMANDS[name].settings, flags, prog="")


def test_the_commands_of_a_page_are_found() -> None:
    found = [words[0] for block in blocks(ROOT / "docs" / "run-a-miner.md") for words in block.commands()]
    assert {"miner", "validator"} <= set(found)


def test_the_site_lists_every_page() -> None:
    listed = re.findall(r": (\S+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE)
    assert sorted(listed) == [page.name for page in PAGES]


@pytest.mark.parametrize("page", ["SECURITY.md", "CONTRIBUTING.md"])
def test_the_files_that_a_page_names_exist(page: str) -> None:
    names = set(re.findall(r"`([\w/]+\.py|\w+/(?:\w+/)*)`", (ROOT / page).read_text()))
    folders = (ROOT / "src" / "fedgpt2", ROOT / "tests", ROOT)
    assert len(names) > 30
    assert [name for name in names if not any((folder / name).exists() for folder in folders)] == []


def test_every_metric_is_described() -> None:
    history = History()
    history.add(round_record(1, [miner_record("a", rating=25.0, pay=1.0)], val_loss=9.0))
    text = (exposition(history) + generate_latest(MinerMetrics().registry)).decode()
    known = {line.split()[2] for line in text.splitlines() if line.startswith("# TYPE ")}
    described = re.findall(r"^\| `(fedgpt2_\w+)`", (ROOT / "docs" / "deploy.md").read_text(), re.MULTILINE)
    assert sorted(described) == sorted(name for name in known if not name.endswith("_created"))


@pytest.mark.parametrize("page", OUTSIDE_THE_SITE, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_link_has_a_target(page: Path) -> None:
    """Building the site checks the links of docs/."""
    for name, anchor in re.findall(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", page.read_text()):
        target = page.parent / name if name else page
        assert target.exists(), name
        if anchor:
            headings = re.findall(r"^#+ (.+)$", target.read_text(), re.MULTILINE)
            assert anchor in {re.sub(r"[^\w -]", "", each).lower().replace(" ", "-") for each in headings}, name


def test_the_pages_that_the_code_and_the_manual_name_exist() -> None:
    sources = [*PAGES, *(path for folder in ("src", "benchmarks", "studies") for path in (ROOT / folder).rglob("*.py"))]
    named = {name for path in sources for name in re.findall(r"\b(?:docs|spec|studies)/[\w-]+\.md", path.read_text())}
    assert len(named) > 10
    assert [name for name in named if not (ROOT / name).is_file()] == []
