"""One short demo, of real processes, that several tests look at."""

import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from tests.federation.program import MAIN, Forked, start_server
from tests.support.waiting import FOREVER, TIMEOUT

SRC = Path(__file__).parents[2] / "src"


@dataclass(frozen=True)
class Shown:
    """A demo that has ended."""

    folder: Path
    code: int
    out: str
    err: str


def environment() -> dict[str, str]:
    """The environment, without this suite's settings, in which the package is found."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith("FEDGPT2_")}
    return {**kept, "PYTHONPATH": str(SRC)}


def demo(folder: Path, *flags: str) -> subprocess.Popen[str]:
    """A demo, started."""
    return subprocess.Popen(
        [sys.executable, "-m", "fedgpt2", "demo", "--run.dir", str(folder), *flags],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=environment(),
    )


def running(folder: Path) -> list[psutil.Process]:
    """Processes that have to do with a run directory."""
    found = []
    for process in psutil.process_iter(["cmdline", "status"]):
        words = process.info["cmdline"] or []
        if any(str(folder) in word for word in words) and process.info["status"] != psutil.STATUS_ZOMBIE:
            found.append(process)
    return found


@pytest.fixture(scope="session", params=["small", pytest.param("as shipped", marks=pytest.mark.slow(ci=False))])
def shown(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Shown:
    """A demo of six rounds: too few to learn, enough for every one of the hostile miner's lies."""
    start_server()
    folder = tmp_path_factory.mktemp("demo") / "run"
    argv = ["demo", "--run.dir", folder, "--rounds", 6, "--seconds", FOREVER]
    child = Forked("demo", argv, folder.parent, {}, "tests.cli.small_demo:main" if request.param == "small" else MAIN)
    try:
        return Shown(folder, child.exit_code(2 * TIMEOUT), child.out, child.err)
    finally:
        child.kill()
