"""Debian's Chromium for all tests that need a browser, and the JavaScript miner."""

import shutil
import subprocess
from pathlib import Path

import pytest
from playwright.sync_api import sync_playwright
from tests.support.precision import in_fp32  # noqa: F401  (a fixture)


@pytest.fixture(scope="module")  # while Playwright runs, no other event loop can start in this thread
def browser():
    with sync_playwright() as playwright:
        found = playwright.chromium.launch(
            executable_path=shutil.which("chromium"), args=["--disable-quic", "--disable-background-networking"]
        )
        yield found
        found.close()


@pytest.fixture(scope="session")
def javascript(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of examples/javascript_miner with its packages."""
    folder = tmp_path_factory.mktemp("javascript") / "miner"
    shutil.copytree(
        Path(__file__).parents[1] / "examples" / "javascript_miner",
        folder,
        ignore=shutil.ignore_patterns("node_modules"),
    )
    subprocess.run(["npm", "ci"], cwd=folder, check=True)
    return folder
