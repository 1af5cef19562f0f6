"""Real programs in a folder, and browser tabs that stay open while these come and go."""

import os
import re
from contextlib import closing
from pathlib import Path

from playwright.sync_api import expect
from tests.federation.program import MAIN, SRC, Forked, start_server
from tests.support.waiting import TIMEOUT

from fedgpt2.run.ledger.ledger import Ledger

SMALL = ("--model.preset", "1x2x16x16", "--device", "cpu", "--run.threads", "1")
PHONE = 390  # pixels

expect.set_options(timeout=1000 * TIMEOUT)


class Desk:
    """Starts programs and opens tabs, and closes them all. No tab may raise an error."""

    def __init__(self, browser, folder):
        start_server()
        self.folder = folder
        self._context = browser.new_context(viewport={"width": 1280, "height": 800})
        self._programs = []
        self._faults = []

    def start(self, name, *argv):
        environment = {"PYTHONPATH": str(SRC), "FEDGPT2_DASHBOARD__PORT": None}  # each program has its usual port
        program = Forked(name, argv, self.folder, environment, MAIN)
        self._programs.append(program)
        return program

    def tab(self, address):
        page = self._context.new_page()
        page.on("pageerror", lambda error: self._faults.append(str(error)))
        page.goto(address)
        return page

    def page_of(self, program):
        """Open the address that a program prints."""
        return self.tab(program.wait_for("live page: ").split()[2])

    def dashboard(self, run_dir, flags=("--dashboard.port", 0)):
        return self.page_of(self.start("dashboard", "dashboard", "--run.dir", run_dir, *flags))

    def text(self, name, lines=500):
        (self.folder / name).write_text("".join(f"Line {each} of {name}, which goes on.\n" for each in range(lines)))
        return name

    def rounds(self, run_dir):
        """Return the last round in a run's ledger, and that of its newest checkpoint on the disk."""
        with closing(Ledger(self.folder / run_dir / "ledger.sqlite", reading=True)) as ledger:
            there = {path.name for path in (self.folder / run_dir).glob("checkpoints/round-*")}
            return ledger.last_round(), max((number for number, _ in ledger.checkpoints(1, there)), default=0)

    def close(self):
        self._context.close()
        for program in self._programs:
            program.kill()
        assert self._faults == []
        assert [program.told() for program in self._programs if "Traceback" in program.err] == []


def tile(page, title):
    return page.locator(".tiles > div", has=page.get_by_text(title, exact=True))


def link_of(host):
    """Return the arguments of `fedgpt2` with which another machine joins."""
    return host.wait_for("joins with: ").partition("fedgpt2 ")[2].split()


def check_phone(page, name):
    """The page fits a phone, and no flag is broken. With SCREENSHOTS=FOLDER, both widths are saved there."""
    for width in (PHONE, 1280):
        page.set_viewport_size({"width": width, "height": 800})
        page.wait_for_function("() => document.documentElement.scrollWidth <= innerWidth")
        assert page.evaluate("[...document.querySelectorAll('.flag')].every(flag => flag.getClientRects().length < 2)")
        if folder := os.environ.get("SCREENSHOTS"):
            page.wait_for_timeout(200)
            page.screenshot(path=Path(folder, f"{name}-{width}.png"), full_page=True)


def shows_no_time_left(page):
    expect(page.locator(".tiles")).not_to_contain_text(re.compile(r"\bleft"))
