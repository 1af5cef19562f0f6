"""The page of a run with invited miners and hostile names, live and as static files, on a phone and a laptop."""

import subprocess
import sys
import threading
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect
from tests.support.hostile_names import NAMES, PRIVATE, is_harmless, write_named_run

from fedgpt2.api.runs import open_run
from fedgpt2.cli.dashboard import publish
from fedgpt2.run.invitations import changing, join_command
from fedgpt2.system.free_ports import free_ports
from fedgpt2.system.storage.locks import exclusive
from tests_integration.test_page import PICTURES, SERIOUS


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("friends") / "run"
    write_named_run(folder)
    with changing(folder) as invitations:
        invitations.hotkey, invitations.place = "5GrwvaEF5zXb26Fz9rcQpDWS57CtERHpNehXCPcNoHGKutQY", "192.0.2.1:8092"
        invitations.add(1)
    return folder


@contextmanager
def live(run):
    """The page of a run that goes on, as far as its lock tells: only such a run shows its invitation."""
    (port,) = free_ports(1)
    command = [sys.executable, "-m", "fedgpt2", "dashboard", "--run.dir", run, "--dashboard.port", str(port)]
    with exclusive(run, "is in use"), subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as program:
        try:
            assert "live page" in program.stdout.readline()
            yield f"http://127.0.0.1:{port}/"
        finally:
            program.terminate()


@contextmanager
def static(run):
    """The files in a folder of a plain web server."""
    site = run.parent / "site"
    publish(open_run(run), str(site / "our-run"))
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=site)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/our-run/"
        finally:
            server.shutdown()


def check_widths(page, name):
    """Nothing must be scrolled sideways on the first page, and all of it is accessible."""
    for width in (1280, 390):
        page.set_viewport_size({"width": width, "height": 900})
        page.wait_for_function("() => document.documentElement.scrollWidth <= innerWidth")
        page.wait_for_function(
            "() => [...document.querySelectorAll('.miners')].every(t => t.offsetWidth <= t.parentNode.offsetWidth)"
        )
        PICTURES.mkdir(parents=True, exist_ok=True)
        page.screenshot(path=PICTURES / f"{name}-{width}.png", full_page=True)
        assert [each["id"] for each in Axe().run(page).response["violations"] if each["impact"] in SERIOUS] == []


@pytest.mark.parametrize("served", [live, static])
def test_names_are_text_that_fits_and_only_the_operator_sees_private_things(browser, run, served):
    faults = []
    with served(run) as address, browser.new_page() as page:
        page.on("console", lambda line: faults.append(line.text) if line.type == "error" else None)
        page.on("pageerror", lambda error: faults.append(str(error)))
        page.on("dialog", lambda dialog: faults.append(dialog.message))
        page.goto(address)
        expect(page.locator(".miners tbody a")).to_have_count(len(NAMES) + 1)
        expect(page.locator(".u-legend")).to_have_count(1)  # no audits, so no chart of them
        expect(page.get_by_text(join_command(run))).to_have_count(int(served is live))
        text = page.locator("body").inner_text()
        assert is_harmless(text)
        assert not any(hotkey in text for hotkey in NAMES)
        assert [part in text for part in PRIVATE] == [served is live] * len(PRIVATE)
        check_widths(page, f"friends-{served.__name__}")
        page.get_by_role("link", name="Ada #2").click()
        expect(page.get_by_role("heading", name="Miner Ada #2")).to_be_visible()
        expect(page.locator(".tiles strong").first).to_have_text("6.1k")  # its credit, as in the table
        expect(page.get_by_text("as audits estimate it")).to_be_hidden()
        expect(page.locator(".scroll tbody tr")).to_have_count(3)
        check_widths(page, f"friend-{served.__name__}")
        assert faults == []
