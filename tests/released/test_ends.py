"""A run that version 0.6 has finished stays finished, although it has stored no cause."""

import pytest

import fedgpt2
from fedgpt2.reporting.dashboard.stored_run import read_stored
from tests.released.archives import EIGHTH_ROUNDS, unpack

pytestmark = pytest.mark.slow

MACHINE = {"device": "cpu", "wallet": {"path": "wallets"}, "dashboard": {"port": 0}, "observer": fedgpt2.Observer()}


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("name", ["complete", "overfitted", "stalled", "interrupted"])
def test_python_tells_whether_it_is_finished(tmp_path, name):
    unpack(name, tmp_path)
    run = fedgpt2.open_run(name)
    assert run.finished is (name != "interrupted")
    end = read_stored(run.path, run.folder).presence.end  # as the page shows it
    assert (end.is_finished, end.rounds) == (run.finished, EIGHTH_ROUNDS[name])


def test_an_early_stop_holds_until_the_patience_is_raised(tmp_path):
    unpack("overfitted", tmp_path)
    done = EIGHTH_ROUNDS["overfitted"]

    def rounds_after(**run):
        trained = fedgpt2.train(run={"dir": "overfitted", "threads": 1, **run}, validator={"port": 0}, **MACHINE)
        assert trained.finished
        return len(list(trained.records()))

    assert rounds_after() == rounds_after(patience=1) == rounds_after(patience=3) == done
    assert rounds_after(patience=8) > done


def test_a_group_that_stopped_early_waits_for_no_miner(tmp_path):
    unpack("stalled", tmp_path)
    run = fedgpt2.run_validator(run={"dir": "stalled", "threads": 1}, axons=["1"], **MACHINE)
    assert run.finished
    assert len(list(run.records())) == EIGHTH_ROUNDS["stalled"]
