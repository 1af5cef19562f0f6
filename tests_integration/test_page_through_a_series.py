"""A run with sites goes through a seeded series of events. After each, all screens must say what has happened.

The tabs of the live page and of `fedgpt2 dashboard` are opened once, and never reloaded. The truth is the ledger, the
files on the disk, and what the test has done.
"""

import random
import re
import shlex
import signal
from contextlib import closing

import pytest
from playwright.sync_api import expect
from tests.federation.program import wait_until

from fedgpt2.system.free_ports import free_ports
from tests_integration.screens import SMALL, Desk, check_phone, link_of, shows_no_time_left, tile

RUN = "runs/of_the_three_hospitals_in_the_north_and_their_long_name/second_attempt"
SITES = ("depot", "workshop")


class Series:
    """Each event begins and ends with a host that trains with all its sites."""

    def __init__(self, desk, seed):
        self.desk = desk
        self.draw = random.Random(seed)  # noqa: S311
        self.port, self.door = free_ports(2)
        self.sites = {}
        self.backups = 0
        self._start_host()
        self.join = link_of(self.host)
        self.live = desk.page_of(self.host)
        self.stored = desk.dashboard(RUN)
        self.pages = (self.live, self.stored)
        self.settings = [desk.tab(f"{page.url}#/settings") for page in self.pages]
        self._waits("waiting for 2 more")
        self._trains()

    # --- events ---

    def kill(self):
        self.host.kill()
        last, saved = self.desk.rounds(RUN)
        self._is_cut_off(self.stored, last, saved)
        expect(self.live.locator("#state")).to_contain_text("no connection")
        shows_no_time_left(self.live)
        expect(self.live.locator("#invite-title")).to_be_hidden()
        check_phone(self.stored, "killed")
        self._start_host()
        self._trains()

    def stop(self):
        self.host.interrupt()
        self._has_ended("stopped", "the same command goes on")
        self._start_host()
        self._trains()

    def lose_sites(self):
        gone = self.draw.sample(SITES, self.draw.choice([1, 2]))
        for name in gone:
            self.sites[name].signal(self.draw.choice([signal.SIGINT, signal.SIGKILL]))
        for name in gone:
            wait_until(lambda name=name: self.sites[name].exit_code(0) is not None, "the site's end")
        self._waits(*gone)
        for page in self.pages:
            expect(page.locator(".sites tbody tr", has_text="awaited")).to_have_count(len(gone))
            expect(page.locator("#next")).to_contain_text(f"--data.sites {3 - len(gone)}")
        check_phone(self.stored, "missing")

        self._trains()
        for page in self.pages:
            notices = page.locator("section", has=page.locator("#notices-title"))
            for name in gone:
                expect(notices).to_contain_text(re.compile(rf"{name} \S+ is back"))
            expect(notices).not_to_contain_text("has left")

    def back_up(self):
        self.backups += 1
        out = f"backups/{self.backups}"
        self.desk.start("backup", "backup", "--run.dir", RUN, "--out", out).ended()
        with closing(self.desk.dashboard(out)) as page:
            self._is_cut_off(page, *self.desk.rounds(out))
            self._exports(page)
        self._trains()

    def finish_and_reopen(self):
        """The run finishes, and is started again with a further site, which never comes."""
        self.host.interrupt()
        self._start_host(rounds=self.desk.rounds(RUN)[0] + 3)
        self._await(lambda: self.host.exit_code(0) is not None, "the end")
        self._has_ended("finished", "reached its length")
        last, _ = self.desk.rounds(RUN)

        self.backups += 1
        self.desk.start("backup", "backup", "--run.dir", RUN, "--out", f"backups/{self.backups}").ended()
        with closing(self.desk.dashboard(f"backups/{self.backups}")) as page:
            expect(page.locator("#state")).to_contain_text(f"finished after round {last}")
            self._exports(page)

        for site in self.sites.values():
            site.kill()
        self._start_host(sites=4)
        self._waits("waiting for 1 more")
        self._has_settings()
        for page in self.pages:
            expect(tile(page, "Round").locator("strong")).to_have_text(str(last))
            expect(page.locator("#next")).to_contain_text("Connected: host.")
            expect(page.locator(".sites tbody tr", has_text="not connected")).to_have_count(len(SITES))
        check_phone(self.live, "reopened")
        self.host.interrupt()
        self._has_ended("finished", f"after round {last}")
        check_phone(self.stored, "finished")

        self._start_host()
        self._trains()

    # --- what the test does ---

    def _start_host(self, rounds=None, sites=3):
        self.rounds = rounds or self.draw.randrange(100_000, 200_000)
        self.lr = self.draw.randrange(11, 99) / 10_000
        self.host = self.desk.start(
            *("host", "train", *SMALL, "--run.dir", RUN, "--data.source", self.desk.text("host.txt")),
            *("--data.sites", sites, "--privacy.epsilon", "off", "--run.patience", 0, "--checkpoint.every", 7),
            *("--rounds", self.rounds, "--optimizer.lr", self.lr, "--dashboard.port", self.port),
            *("--optimizer.batch", 96, "--run.eval_windows", 6),
            *("--validator.host", "127.0.0.1", "--validator.port", self.door),
        )

    def _await(self, condition, what):
        """Wait for `condition`, and meanwhile start the sites that do not run, by the line that the host prints."""

        def is_met():
            if condition():
                return True
            for name in SITES:
                if name not in self.sites or self.sites[name].exit_code(0) is not None:
                    words = [self.desk.text(f"{name}.txt") if word == "FILE" else word for word in self.join]
                    self.sites[name] = self.desk.start(name, *words, "--name", name, *SMALL[2:])
            return False

        wait_until(is_met, what, [self.host])

    # --- what the screens must say ---

    def _trains(self):
        def printed():
            return [int(number) for number in re.findall(r"^round (\d+)/", self.host.out, re.MULTILINE)]

        before = len(printed())
        more = self.draw.randrange(8, 14)  # so that a checkpoint is among them
        self._await(lambda: len(printed()) > before + more, "further rounds")
        assert self.host.lines(f"/{self.rounds} ")
        for page in self.pages:
            expect(page.locator("#state")).to_have_attribute("data-status", "training")
            expect(page.locator("#state")).not_to_contain_text("no connection")
            expect(tile(page, "Round")).to_contain_text(re.compile(f"of {self.rounds}; .* left"))
            reached = printed()[-1]
            shown = tile(page, "Round").locator("strong")
            wait_until(lambda shown=shown, reached=reached: int(shown.inner_text()) >= reached, "the round")
            assert int(shown.inner_text()) <= self.desk.rounds(RUN)[0]
            expect(page.locator(".sites .status")).to_have_count(0)
        self._has_settings()

    def _has_settings(self):
        for page in self.settings:
            for flag, value in (("--rounds", self.rounds), ("--optimizer.lr", self.lr)):
                row = page.locator(".settings div", has=page.get_by_text(flag, exact=True))
                expect(row.locator("dd")).to_have_text(str(value))

    def _waits(self, *words):
        for page in self.pages:
            state = page.locator("#state")
            expect(state).to_have_attribute("data-status", "waiting")
            for word in words:
                expect(state).to_contain_text(word)
            shows_no_time_left(page)
            assert self.host.wait_for(state.inner_text().partition("; ")[0])

    def _has_ended(self, status, words):
        self.host.ended()
        last, _ = self.desk.rounds(RUN)
        (line,) = self.host.lines(f"{status} after round {last}")
        assert words in line
        assert (self.desk.folder / RUN / "export" / "config.json").exists()
        for page in self.pages:
            expect(page.locator("#state")).to_contain_text(line)
            expect(page.locator("#state")).to_have_class("over")
            expect(tile(page, "Round").locator("strong")).to_have_text(str(last))
            expect(page.locator("#next")).to_contain_text(f"The model is in {RUN}/export.")
            expect(page.locator("#invite-title")).to_be_hidden()
            shows_no_time_left(page)

    def _is_cut_off(self, page, last, saved):
        goes_on = "goes on;" if saved == last else f"goes on after round {saved},"
        expect(page.locator("#state")).to_contain_text(re.compile(f"^not running.* round {last},.*{goes_on}"))
        expect(page.locator("#state")).to_have_class("over")
        expect(tile(page, "Round").locator("strong")).to_have_text(str(last))
        expect(page.locator("#invite-title")).to_be_hidden()
        shows_no_time_left(page)

    def _exports(self, page):
        """The page names no folder with a model, but a command that writes one."""
        expect(page.locator("#next")).not_to_contain_text("The model is in")
        words = shlex.split(page.locator("#next code").inner_text())[1:]
        self.desk.start("export", *words).ended()
        assert (self.desk.folder / words[-1] / "model.safetensors").exists()


EVENTS = (Series.kill, Series.stop, Series.lose_sites, Series.back_up, Series.finish_and_reopen)


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_all_screens_say_what_has_happened(browser, tmp_path, seed):
    with closing(Desk(browser, tmp_path)) as desk:
        series = Series(desk, seed)
        events = [*EVENTS, *series.draw.choices(EVENTS, k=3)]
        series.draw.shuffle(events)
        for event in events:
            print(event.__name__)  # noqa: T201  (pytest shows it if the test fails)
            event(series)
