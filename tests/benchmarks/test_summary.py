"""`make results` measures one clean commit, and goes on where it was stopped."""

import subprocess

import pytest

from benchmarks.gpus.busy_report import A100, BARE_STEP
from benchmarks.gpus.ddp import ddp_hours
from benchmarks.summary import __main__ as summary


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    """A repository whose measurements write their own name, except that `broken` fails."""
    package = tmp_path / "benchmarks" / "summary"
    package.mkdir(parents=True)
    (package.parent / "__init__.py").touch()
    (package / "measurements.py").write_text(
        "import pathlib, sys\n"
        "name, folder = sys.argv[1:]\n"
        "assert name != 'broken'\n"
        "pathlib.Path(folder, f'{name}.json').write_text(name)\n"
    )
    (tmp_path / ".gitignore").write_text("runs\n__pycache__\n")
    for words in (["init"], ["add", "."], ["-c", "user.name=A", "-c", "user.email=a@example.org", "commit", "-m", "A"]):
        subprocess.run(["git", *words], cwd=tmp_path, check=True, capture_output=True)
    monkeypatch.delenv("PYTHONPATH", raising=False)
    monkeypatch.setattr(summary, "ROOT", tmp_path)
    return tmp_path


@pytest.fixture
def folder(checkout):
    path = checkout / "runs" / summary.clean_commit(checkout)
    path.mkdir(parents=True)
    return path


@pytest.mark.parametrize("name", [".gitignore", "new.py"])
def test_a_changed_or_new_file_is_refused(checkout, folder, name):
    with (checkout / name).open("a") as file:
        file.write("# changed\n")
    with pytest.raises(SystemExit, match=name):
        summary.take_missing(["first"], folder)
    assert not [*folder.iterdir()]


def test_only_the_missing_measurements_are_taken(folder):
    (folder / "first.json").write_text("earlier")
    summary.take_missing(["first", "second"], folder)
    assert {path.stem: path.read_text() for path in folder.glob("*.json")} == {"first": "earlier", "second": "second"}


def test_a_failure_names_its_log_and_keeps_what_was_measured(folder):
    with pytest.raises(SystemExit, match=r"broken\.log"):
        summary.take_missing(["first", "broken"], folder)
    assert [path.stem for path in folder.glob("*.json")] == ["first"]
    assert "AssertionError" in (folder / "broken.log").read_text()


def test_ddp_on_one_gpu_is_the_plain_loop_and_more_gpus_pay_for_the_all_reduce():
    stages = [{"until": 1e6, "scheduled": 1e4}, {"until": 3e6, "scheduled": 1e5}]
    alone = ddp_hours(stages, 1)
    assert 3600 * alone == pytest.approx(3e6 / A100 + 120 * BARE_STEP)
    assert alone / 4 < ddp_hours(stages, 4) < alone
