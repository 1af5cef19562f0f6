"""The live page of a real run, driven in Debian's Chromium as a visitor would use it."""

import os
import signal
import subprocess
import sys
import time
import urllib.request
from pathlib import Path
from urllib.error import URLError

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Page, expect

PICTURES = Path(os.environ.get("PICTURES", "runs/pictures"))
SERIOUS = {"serious", "critical"}


@pytest.fixture(scope="module")
def address(tmp_path_factory, unused_tcp_port_factory):
    """A demo in progress: a validator, four honest miners and a hostile one, as processes of their own."""
    port = unused_tcp_port_factory()
    flags = ("--run.dir", "runs/demo", "--seconds", "240", "--dashboard.port", str(port))
    command = [sys.executable, "-m", "fedgpt2", "demo", *flags]
    demo = subprocess.Popen(command, stdout=subprocess.DEVNULL, cwd=tmp_path_factory.mktemp("demo"))
    address = f"http://127.0.0.1:{port}/"
    end = time.monotonic() + 120
    try:
        while not answers(port):
            assert demo.poll() is None
            assert time.monotonic() < end, "the demo has no live page"
            time.sleep(0.2)
        yield address
    finally:
        demo.send_signal(signal.SIGINT)
        demo.wait(60)


def answers(port):
    try:
        urllib.request.urlopen(f"http://127.0.0.1:{port}/").close()
    except URLError:
        return False
    return True


@pytest.fixture
def page(browser, address):
    """The live page; fails the test for an error on its console, and for a request to another machine."""
    faults = []
    page = browser.new_page(viewport={"width": 1440, "height": 900})
    page.on("console", lambda line: faults.append(line.text) if line.type == "error" else None)
    page.on("pageerror", lambda error: faults.append(str(error)))
    page.on("request", lambda request: None if request.url.startswith(address) else faults.append(request.url))
    page.goto(address)
    yield page
    page.close()
    assert faults == []


def rounds(page: Page) -> int:
    """The number in the tile "Round"; 0 before the first one."""
    text = page.locator(".tiles div", has=page.get_by_text("Round", exact=True)).locator("strong").inner_text()
    return int(text) if text.isdigit() else 0


def wait_for_round(page: Page, number: int) -> None:
    end = time.monotonic() + 150
    while rounds(page) < number:
        assert time.monotonic() < end, f"round {number} did not appear"
        page.wait_for_timeout(200)


def test_rounds_appear_by_themselves_and_stay_after_a_reload(page):
    page.wait_for_selector(".tiles")
    wait_for_round(page, 3)
    before = rounds(page)
    wait_for_round(page, before + 2)
    page.reload()
    page.wait_for_selector(".tiles")
    assert rounds(page) >= before + 2
    assert page.locator(".u-legend").first.inner_text().count("validation") == 1


def test_the_hostile_miner_is_marked_in_words(page):
    page.wait_for_selector(".tiles")
    wait_for_round(page, 8)
    marked = page.locator("tbody tr", has=page.locator(".status.bad"))
    expect(marked).to_have_count(1, timeout=60_000)
    assert len(marked.locator("small").last.inner_text().split()) >= 3
    marked.get_by_role("link").click()
    expect(page.get_by_role("heading", name="Last rounds")).to_be_visible()
    expect(page.locator("tbody tr").first).to_be_visible()
    assert "At fault: the miner" in page.get_by_role("region").first.inner_text() + page.locator("main").inner_text()


@pytest.mark.parametrize("theme", ["light", "dark"])
def test_it_is_accessible_and_looks_right(page, theme):
    page.emulate_media(color_scheme=theme)
    page.wait_for_selector("tbody tr")
    miner = page.locator("tbody a").first.get_attribute("href")
    for name, path in {"run": "#/", "miner": miner, "settings": "#/settings"}.items():
        page.evaluate("path => location.hash = path", path)
        page.wait_for_timeout(600)
        found = [each for each in Axe().run(page).response["violations"] if each["impact"] in SERIOUS]
        assert [(each["id"], each["nodes"][0]["html"]) for each in found] == []
        for width in (1440, 390):
            page.set_viewport_size({"width": width, "height": 900})
            page.wait_for_timeout(300)
            assert page.evaluate("document.documentElement.scrollWidth") <= width
            PICTURES.mkdir(parents=True, exist_ok=True)
            page.screenshot(path=PICTURES / f"{name}-{theme}-{width}.png", full_page=True)
        page.set_viewport_size({"width": 1440, "height": 900})
