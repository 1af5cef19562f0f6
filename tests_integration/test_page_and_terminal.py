"""The page and the terminal say the same of a real run, from its start until it is opened again."""

import asyncio
import os
import subprocess
import sys
from concurrent.futures import Future
from pathlib import Path

from playwright.sync_api import expect
from tests.federation.program import wait_until
from tests.reporting.observe.test_screens import shown, terminal
from tests.support.sites import code_in
from tests.support.waiting import TIMEOUT

import fedgpt2
from fedgpt2.api.background_loop import Background
from fedgpt2.api.settings import from_python
from fedgpt2.config import Dashboard, ValidatorConfig
from fedgpt2.config.site_restrictions import with_sites
from fedgpt2.event_loop import Stop
from fedgpt2.reporting.dashboard.show_run import watched
from fedgpt2.reporting.observe.console import Live
from fedgpt2.reporting.observe.lines import Lines
from fedgpt2.reporting.observe.observer import Both
from fedgpt2.system.free_ports import free_ports
from fedgpt2.validator.program import lead

OFF = {"epsilon": "off"}


class Host(Lines):
    """A validator for one site, with all three screens. Its page stays open after the run."""

    def __init__(self, folder, rounds):
        self.lines = []
        super().__init__(self.lines.append)
        self.display = Live(terminal())
        self.link = Future()
        self.port, door = free_ports(2)
        settings = {
            "data": {"sites": 1, "cache": str(folder / "cache")},
            "privacy": OFF,
            "model": {"preset": "1x2x16x16"},
            "run": {"dir": str(folder / "run"), "eval_every": 5, "patience": 0},
            "wallet": {"path": str(folder / "wallets")},
            "validator": {"host": "127.0.0.1", "port": door, "invite": True},
            "device": "cpu",
            "rounds": rounds,
        }
        self._config = with_sites(from_python(ValidatorConfig(), None, settings))
        self._ready = Future()
        self.background = Background(self._run)
        self._soon, self._begin, self._stop = self._ready.result(TIMEOUT)

    async def _run(self, closed):
        begin, stop = asyncio.Event(), Stop()
        async with watched(Dashboard(self.port), Both(self, self.display), has_sites=True) as screens:
            self._ready.set_result((asyncio.get_running_loop().call_soon_threadsafe, begin, stop))
            await begin.wait()
            await lead(self._config, stop, screens)
            await closed.wait()

    def invited(self, invitation):
        self.link.set_result(invitation.link)

    def invitation(self):
        return {"validator": self.link.result(), "terms": {"code": code_in("\n".join(self.lines))}}

    def begin(self):
        self._soon(self._begin.set)

    def stop(self):
        self._soon(self._stop.set)

    def close(self):
        self.stop()
        self.begin()
        self.background.stop()


def test_page_and_terminal_agree_on_every_status(browser, request, tmp_path):
    text = tmp_path / "own.txt"
    text.write_text("".join(f"Line {number} of a long text, which goes on.\n" for number in range(4000)))
    page = browser.new_page()
    page.on("pageerror", (faults := []).append)

    def shows(host, status, words, name=""):
        wait_until(lambda: host.status == status or (host.background.ended.done() and host.background.stop()), status)
        expect(page.locator("#state")).to_contain_text(words, timeout=1000 * TIMEOUT)
        if status in ("waiting", "stopped", "finished"):
            assert host.state in host.lines
            assert host.state in " ".join(shown(host.display).split())
            expect(page.locator("#state")).to_contain_text(host.state)
            assert " left" not in page.locator("main").inner_text() + shown(host.display)
        if folder := os.environ.get("SCREENSHOTS"):
            page.screenshot(path=Path(folder, f"{name or status}.png"))
            Path(folder, f"{name or status}.txt").write_text(shown(host.display) + "\n".join(host.lines[:14]))

    def started(rounds):
        host = Host(tmp_path, rounds)
        request.addfinalizer(host.close)
        page.goto(f"http://127.0.0.1:{host.port}/")
        return host

    def joined(host):
        own = {"own": str(text), "cache": str(tmp_path / "cache")}
        where = {"run": {"dir": str(tmp_path / "site")}, "wallet": {"path": str(tmp_path / "wallets")}}
        return fedgpt2.start_miner(**host.invitation(), data=own, privacy=OFF, name="Ada", **where)

    def reopened(host, name):
        (port,) = free_ports(1)
        command = [sys.executable, "-m", "fedgpt2", "dashboard", "--run.dir", "run", "--dashboard.port", str(port)]
        dashboard = subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True)
        request.addfinalizer(dashboard.communicate)
        request.addfinalizer(dashboard.terminate)
        page.goto(dashboard.stdout.readline().split()[2])
        shows(host, host.status, host.state, name)

    host = started(100_000)
    shows(host, "starting", "starting")
    host.begin()
    shows(host, "waiting", "waiting")
    expect(page.locator("main")).to_contain_text(host.link.result(TIMEOUT))
    assert "miner" not in page.locator("main").inner_text().lower()
    with joined(host):
        wait_until(lambda: host.round > 6, "seven rounds")
        shows(host, "training", "training")
        expect(page.locator(".tiles")).to_contain_text("below the start")
        host.stop()
        shows(host, "stopped", "the same command goes on")
    reopened(host, "reopened-stopped")

    host = started(host.round + 3)
    host.begin()
    wait_until(host.link.done, "the link")
    with joined(host):
        shows(host, "finished", "reached its length")
    reopened(host, "reopened-finished")
    assert faults == []
