"""What a lone run stores of its end, and what the terminal and the page then say of it."""

import os
import signal
from contextlib import closing
from functools import partial

import pytest

import fedgpt2
from fedgpt2.config import Wallet
from fedgpt2.errors import SetupError
from fedgpt2.protocol.identity.wallet import open_hotkey
from fedgpt2.reporting.dashboard.history import History
from fedgpt2.reporting.dashboard.stored_run import read_stored
from fedgpt2.reporting.observe.lines import Lines
from fedgpt2.reporting.observe.view import Status
from fedgpt2.run.invitations import read_invitations
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.ledger.stored_end import EndCause
from fedgpt2.system.free_ports import free_ports
from fedgpt2.validator.direct_rounds import DirectRound
from fedgpt2.validator.step.evaluation import diverged

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("short_samples")]


@pytest.fixture
def run(tmp_path):
    return tmp_path / "run"


@pytest.fixture
def train(run, words, preset, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    settings = {"data": {"source": str(words)}, "model": {"preset": preset}, "run": {"dir": str(run), "patience": 0}}
    ports = {"validator": {"port": 0}, "dashboard": {"port": 0}}
    return partial(fedgpt2.train, **settings, **ports, device="cpu", observer=fedgpt2.Observer())


def on_disk(run):
    page = History()
    page.adopt(read_stored(run).presence)
    return page


@pytest.mark.parametrize("event", ["opened", "started"])
def test_a_finished_run_stays_so_if_a_longer_start_trains_nothing(train, run, event):
    class Interrupting(Lines):
        def __getattribute__(self, name):
            if name == event:
                os.kill(os.getpid(), signal.SIGTERM)
            return super().__getattribute__(name)

    train(rounds=2)
    terminal = Interrupting(lambda _line: None)
    assert train(rounds=9, observer=terminal, handle_signals=True).finished
    page = on_disk(run)
    assert (terminal.status, terminal.state) == (Status.FINISHED, page.state)
    assert terminal.end.model == page.end.model == str(run / "export")
    assert page.start.rounds == 2


def test_an_error_is_the_cause_of_the_end(train, run, monkeypatch):
    steps = DirectRound.train

    async def diverging(self, judged, *more):
        if self.now.number == 3:
            raise diverged("the loss is nan")
        return await steps(self, judged, *more)

    monkeypatch.setattr(DirectRound, "train", diverging)
    with pytest.raises(SetupError, match="nan"):
        train(rounds=5)
    assert (on_disk(run).end.cause, on_disk(run).end.rounds) == (EndCause.ERROR, 2)


def test_the_last_round_has_a_sample(train, run):
    train(rounds=3, run={"dir": str(run), "eval_every": 1})
    with closing(Ledger(run / "ledger.sqlite", reading=True)) as ledger:
        assert [record.round for record in ledger.records() if record.sample is not None] == [1, 3]


def test_a_run_creates_no_wallet_in_the_home_and_its_links_outlive_a_backup(train, run, tmp_path):
    door = {"host": "127.0.0.1", "port": free_ports(1)[0]}
    train(rounds=1, validator=door)
    assert not (tmp_path / "home" / ".bittensor").exists()
    hotkey = read_invitations(run).hotkey

    own = open_hotkey(Wallet(), create=True, notice=print).ss58_address
    fedgpt2.backup(run, tmp_path / "copy")
    for name, expected in (("copy", hotkey), ("another", own)):
        train(rounds=2, validator=door, run={"dir": str(tmp_path / name)})
        assert read_invitations(tmp_path / name).hotkey == expected
