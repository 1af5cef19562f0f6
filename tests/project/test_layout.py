"""What the tree itself must keep."""

import ast
import importlib.util
import re
import subprocess
import tomllib
from collections.abc import Iterable, Mapping
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest

from tests.support.sources import trees

ROOT = Path(__file__).parents[2]
SOURCES = sorted((ROOT / "src").rglob("*.py"))
REQUIREMENTS = ("requirements.txt", "requirements-test.txt", "benchmarks/requirements.txt")
_IMPORT = re.compile(r"^ *(?:import|from(?= \S+ import )) (\w+)", re.MULTILINE)
OURS = {"benchmarks", "fedgpt2", "tests"}
LARGE = re.compile(r"src/fedgpt2/data/assets/sotu\.xz|tests/released/[\w-]+\.tar\.xz")


def tracked() -> list[str]:
    listing = subprocess.run(["git", "ls-files"], cwd=ROOT, capture_output=True, text=True, check=False)
    if listing.returncode:
        pytest.skip("not a checkout")
    return listing.stdout.splitlines()


def test_nothing_lies_beside_the_package() -> None:
    """`python src/miner.py` would import such a file in place of a module of the same name."""
    names = {path.split("/")[1] for path in tracked() if path.startswith("src/")}
    assert names == {"miner.py", "validator.py", "fedgpt2"}


def test_no_file_is_divided_by_banners() -> None:
    """Parts that need a banner between them are two subjects, and belong in two files."""
    assert [path for path in SOURCES if re.search(r"^\s*# ?[-=]{3}", path.read_text(), re.MULTILINE)] == []


def test_no_large_file_is_tracked() -> None:
    large = {path for path in tracked() if (ROOT / path).is_file() and (ROOT / path).stat().st_size > 500_000}
    assert [path for path in large if not LARGE.fullmatch(path)] == []


def test_no_machine_path_or_generated_file_is_tracked() -> None:
    for path in tracked():
        assert not re.search(r"(^|/)(__pycache__|\.venv|runs|node_modules)(/|$)", path)
        if (
            path.endswith((".py", ".md", ".toml", ".yaml", ".txt", "Makefile"))
            and path != "tests/project/test_layout.py"
        ):
            text = (ROOT / path).read_text() if (ROOT / path).is_file() else ""
            assert not re.search(r"/(root|work/main|work/shared|tmp/\w)", text), path


FORBIDDEN_CALLS = re.compile(
    r"\bpickle\b|\btorch\.load\b|\btorch\.save\b|\bmarshal\b|\bshelve\b|allow_pickle=True|(?<!\.)\b(eval|exec)\("
)


def test_the_source_neither_unpickles_nor_evaluates() -> None:
    for path, tree in trees(SOURCES, FORBIDDEN_CALLS):
        assert not FORBIDDEN_CALLS.search(ast.unparse(_without_docstrings(tree))), path


def test_no_handler_hides_every_error() -> None:
    for path, tree in trees(SOURCES, r"\b(Base)?Exception\b"):
        for node in ast.walk(tree):
            if isinstance(node, ast.ExceptHandler):
                assert _kept(node, _caught(node.type, tree), path), f"{path}:{node.lineno}"


# Who may take in whatever another raises: `Exception` only to raise a typed failure for somebody else's code, a
# `BaseException` only to raise it again, or to hand it on whole to whoever waits for the thread.
BLANKET = {"Exception": {"fedgpt2/registry.py"}, "BaseException": {"data/corpus.py", "storage/database.py"}}
HANDED_ON = {"fedgpt2/event_loop.py"}


def _kept(handler: ast.ExceptHandler, caught: set[str], path: Path) -> bool:
    """Whether a handler that catches everything stands where one may, and ends by raising."""
    place = "/".join(path.parts[-2:])
    if place in HANDED_ON and "BaseException" in caught:
        return caught == {"BaseException"}
    raises = isinstance(handler.body[-1], ast.Raise)
    return all(place in places and raises for name, places in BLANKET.items() if name in caught)


def _caught(node: ast.expr, tree: ast.Module) -> set[str]:
    """Names in an except clause, and in what the module's own constants of these names hold."""
    held = {name: n.value for n in tree.body if isinstance(n, ast.Assign) for name in _names(n.targets[0])}
    names = _names(node)
    return names.union(*(_names(held[name]) for name in names & held.keys()))


def _names(node: ast.expr) -> set[str]:
    return {part.id for part in ast.walk(node) if isinstance(part, ast.Name)}


def _without_docstrings(tree: ast.Module) -> ast.Module:
    for node in ast.walk(tree):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef) and ast.get_docstring(
            node
        ):
            node.body = node.body[1:] or [ast.Pass()]
    return tree


def test_generated_documents_are_current() -> None:
    spec = importlib.util.spec_from_file_location("write_reference", ROOT / "scripts" / "write_reference.py")
    assert spec is not None
    assert spec.loader is not None
    script = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(script)
    for name, make in script.DOCUMENTS.items():
        assert (ROOT / "docs" / name).read_text() == make(), "run `make docs`"


def test_every_dependency_is_justified() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    ranged = {_name(line) for line in project["dependencies"]}
    pinned = {_name(line) for line in (ROOT / "requirements.txt").read_text().splitlines()}
    tests = {_name(line) for line in project["optional-dependencies"]["test"]}
    pinned_tests = {_name(line) for line in (ROOT / "requirements-test.txt").read_text().splitlines() if line[0] != "-"}
    assert ranged == pinned
    assert tests == pinned_tests
    extras = {_name(line) for lines in project["optional-dependencies"].values() for line in lines}
    justified = re.findall(r'"([\w.-]+)[<>=][^"]*"[],] # \w', (ROOT / "pyproject.toml").read_text())
    assert set(justified) == ranged | extras, "say in a comment why the package is needed"


def test_what_is_imported_is_asked_for() -> None:
    """By name: what only comes along with another package goes when that one does without it."""
    run, tests, plots = ({_name(line) for line in (ROOT / file).read_text().splitlines()} for file in REQUIREMENTS)
    outside = [
        path for folder in ("benchmarks", "studies", "examples", "tests") for path in (ROOT / folder).rglob("*.py")
    ]
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    optional = {_name(line) for extra, lines in extras.items() if extra != "test" for line in lines}
    installed = packages_distributions()
    assert not _imported(SOURCES, installed) - run - optional
    assert not _imported(outside, installed) - run - tests - plots


def _imported(paths: Iterable[Path], installed: Mapping[str, list[str]]) -> set[str]:
    """Names of the installed distributions whose modules these files import."""
    names = {name for path in paths for name in _IMPORT.findall(path.read_text())}
    return {installed[name][0] for name in (names & installed.keys()) - OURS}


def test_every_pin_is_exact() -> None:
    lines = [line for file in REQUIREMENTS for line in (ROOT / file).read_text().splitlines()]
    assert all("==" in line or line == "-r requirements.txt" for line in lines)


def _name(requirement: str) -> str:
    return re.split(r"[<>=; ]", requirement, maxsplit=1)[0]


def test_the_licence_keeps_its_first_line() -> None:
    text = (ROOT / "LICENSE").read_text()
    assert "Copyright © 2023 Yuma Rao" in text
    assert "Copyright © 2026 The Federated GPT2 contributors" in text
