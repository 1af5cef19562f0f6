"""Protected sites as processes: what their owners are asked, what is refused without a terminal, and their silence."""

import os
import re
import shutil
import threading
from contextlib import ExitStack, closing, suppress

import pytest

import fedgpt2
from fedgpt2.config import Wallet
from fedgpt2.protocol.identity.wallet import open_hotkey
from tests.miner.test_data_sets import PERSONS, visits, write
from tests.model.lora.bases import save_base
from tests.support.sites import budgets, code_in, spend

from .federation import Federation, free_port
from .program import Forked, start_server, wait_until
from .protected_site import PAUSING, STEPS

pytestmark = pytest.mark.slow

MACHINE = ("--device", "cpu", "--run.threads", 1)
BUDGET = ("--privacy.epsilon", 400)  # so that a few persons stand for thousands
UNIT, SAME_DATA, TERMS = "Which column", "same data", "[y/N]"


class AtTerminal(Forked):
    """Its input and output are a pseudo-terminal."""

    def _start(self, folder, environment, program):
        self._ours, self._theirs = os.openpty()
        self._showing = threading.Thread(target=self._show)
        self._showing.start()
        return super()._start(folder, environment | {"TERMINAL": os.ttyname(self._theirs)}, program)

    def _show(self):
        with suppress(OSError), self._out.open("ab", buffering=0) as screen:
            while shown := os.read(self._ours, 4096):
                screen.write(shown.decode(errors="ignore").encode())

    def answer(self, question, typed, times=1):
        self.wait_for(question, times=times)
        os.write(self._ours, typed.encode())

    def close(self):
        self.kill()
        os.close(self._theirs)
        self._showing.join()
        os.close(self._ours)


class Owners:
    """The host and the owner of another site, who share a computer; each has a table of visits."""

    def __init__(self, folder, stack):
        self.folder = folder
        self.programs = stack.enter_context(closing(Federation(folder, None)))
        self._stack = stack
        save_base(folder / "base", hidden_size=8, head_dim=4, intermediate_size=16, max_position_embeddings=128)
        for name, first in (("host.csv", 0), ("own.csv", 200)):
            write(str(folder / name), visits(range(first, first + 120)))

    def start(self, *argv, kind=Forked, **environment):
        environment["XDG_STATE_HOME"] = os.environ["XDG_STATE_HOME"]
        program = self.programs.start(
            argv[0], [*argv, *MACHINE, *BUDGET], kind=kind, environment=environment, program="protected_site:main"
        )
        return self._stack.enter_context(closing(program)) if kind is AtTerminal else program

    def train(self, *flags, **how):
        run = ["--data.source", "host.csv", "--model.init", "base", "--lora.rank", 2, "--epochs", 1, "--run.dir", "run"]
        port = free_port()
        place = ["--validator.host", "127.0.0.1", "--validator.port", port, "--validator.address", f"127.0.0.1:{port}"]
        return self.start("train", *run, *place, *flags, **how)

    def invite(self, *flags):
        self.host = self.train("--data.sites", 2, *PERSONS, *flags)
        self.link = re.search(r"fedgpt2://\S+", self.host.wait_for("fedgpt2://"))[0]

    def join(self, *flags, **how):
        return self.start("join", self.link, "--data.own", "own.csv", "--base.allow", "base", *flags, **how)

    def site_has_sent_nothing(self):
        logs = [log for log in self.folder.rglob("sent.log") if not log.is_relative_to(self.folder / "run")]
        return not logs and not budgets().get("own.csv", {}).get("epsilon")


@pytest.fixture
def owners(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    start_server()
    with ExitStack() as stack:
        yield Owners(tmp_path, stack)


def with_earlier_copy(file):
    spend(shutil.copy(file, file.with_name("earlier.csv")), 3, *PERSONS, "--privacy.name", "earlier")


def test_join_asks_for_the_unit_the_data_and_the_terms_and_sends_nothing_before_a_yes(owners):
    with_earlier_copy(owners.folder / "own.csv")
    owners.invite()

    site = owners.join(kind=AtTerminal)
    site.answer(UNIT, "patinet\n")
    assert "patient, question, answer" in site.complaint(1)

    site = owners.join(kind=AtTerminal)
    site.answer(UNIT, "\x04")
    assert "--data.person" in site.complaint(2)

    site = owners.join(*PERSONS, kind=AtTerminal)
    site.answer(SAME_DATA, "n\n")
    site.answer(TERMS, "\n")
    site.ended()
    assert "own.csv" not in budgets()

    site = owners.join(kind=AtTerminal)
    site.answer(UNIT, "\n")
    site.answer(UNIT, "patient\n", times=2)
    site.answer(SAME_DATA, "perhaps\n")
    site.answer(SAME_DATA, "y\n", times=2)
    site.wait_for(TERMS)
    assert all(part in site.out for part in (code_in(owners.host.out), "ε = 400", "persons", "has spent ε = 3.0"))
    assert owners.site_has_sent_nothing()
    site.answer(TERMS, "y\n")
    wait_until(owners.programs.rows, "a round", [site, owners.host])
    assert budgets()["own.csv"]["same_as"] == ["earlier"]


def test_without_a_terminal_a_site_is_refused_with_the_flags_that_it_lacks(owners):
    owners.invite()
    assert "--data.person" in owners.join().complaint(2)
    site = owners.join(*PERSONS)
    code = code_in(site.complaint(2))
    assert site.lines("ε = 400")
    assert owners.site_has_sent_nothing()

    site = owners.join(*PERSONS, "--terms.code", code)
    wait_until(owners.programs.rows, "a round", [site, owners.host])


def test_a_listed_site_without_a_code_ends_at_its_first_order_with_the_terms(owners):
    port = free_port()
    flags = ["miner", "--data.own", "own.csv", *PERSONS, "--base.allow", "base", "--axon.port", port]
    hotkey = open_hotkey(Wallet(path=str(owners.folder / "keys")), create=True, notice=print).ss58_address
    flags += ["--axon.validators", hotkey]
    site = owners.start(*flags)
    site.wait_for("listening on")
    host = owners.train("--data.sites", 2, *PERSONS, "--axons", port, "--wallet.path", "keys")
    code = code_in(site.complaint(2))
    assert site.lines("ε = 400")
    assert owners.site_has_sent_nothing()

    site = owners.start(*flags, "--terms.code", code)
    wait_until(owners.programs.rows, "a round", [site, host])


def test_train_with_an_epsilon_asks_its_owner_and_is_a_protected_run_that_needs_no_link(owners):
    with_earlier_copy(owners.folder / "host.csv")
    assert "--data.person" in owners.train().complaint(2)
    assert "--privacy.same_as earlier" in owners.train(*PERSONS).complaint(2)
    assert list(budgets()) == ["earlier"]

    host = owners.train(kind=AtTerminal, DETACHED="1")
    assert "--data.person" in host.complaint(2)

    host = owners.train(kind=AtTerminal)
    host.answer(UNIT, "patient\n")
    host.answer(SAME_DATA, "n\n")
    host.ended()
    assert not host.lines("fedgpt2://")
    assert "any one person" in (owners.folder / "run" / "export" / "README.md").read_text()
    assert not list(owners.folder.rglob("sealed"))
    spent = budgets()
    assert spent["host.csv"]["epsilon"] == pytest.approx(400)

    (owners.folder / "host.csv").unlink()
    owners.train(kind=AtTerminal).ended()
    assert budgets() == spent
    assert len(owners.programs.rows()) == STEPS


def test_a_silent_site_is_not_lost_and_ends_on_ctrl_c(owners, promised):
    owners.invite("--limits.request_seconds", 3)
    host, flags = owners.host, [*PERSONS, "--terms.code", code_in(owners.host.out)]
    site = owners.join(*flags, PAUSES="0 0 0 12 0 3600")  # the count, and then the steps
    site.wait_for(PAUSING)
    before = len(host.out)
    site.wait_for(PAUSING, times=2)
    assert not re.search("lost|has left|silent|failed|is back|unreachable|the run waits", host.out[before:])
    rows = wait_until(lambda: owners.programs.rows()[3:] and owners.programs.rows(), "the rounds", [host])
    sent = [max(miner["bytes_down"] for miner in row["miners"]) for row in rows]
    assert sent[2] < 1.5 * sent[3]

    site.interrupt(promised(5))
    site = owners.join(*flags)
    for program in (host, site):
        program.ended()
    assert fedgpt2.open_run(owners.folder / "run").finished
