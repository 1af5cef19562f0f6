"""Federations whose processes end with the test, and two honest miners that serve the whole session."""

import re
import time

import pytest

from fedgpt2.miner.scheduler import _TURN_SECONDS

from .federation import Federation, Gate, write_corpus
from .program import start_server


def pytest_collection_modifyitems(items):
    for item in items:
        if item.path.parent.name == "federation":
            item.add_marker("federation")


@pytest.fixture(scope="session")
def corpus(tmp_path_factory):
    """A text file."""
    return write_corpus(tmp_path_factory.mktemp("text") / "corpus.txt")


@pytest.fixture(scope="session")
def shared(tmp_path_factory, corpus):
    """The federation of the session: its wallets serve every test, so that miners always meet the same validator."""
    start_server()
    federation = Federation(tmp_path_factory.mktemp("shared"), corpus)
    (federation.folder / ".cache").mkdir()
    yield federation
    federation.close()


@pytest.fixture(scope="session")
def shared_miners(shared):
    """Two honest miners; nobody stops them before the end of the session."""
    return [shared.miner(name) for name in ("H1", "H2")]


@pytest.fixture
def miners(shared_miners, federation):
    """The two miners of the session. Afterwards, wait until they take orders of another run, that of the next test."""
    yield shared_miners
    federation.close()
    if not all(_has_last_receipt(miner) for miner in shared_miners):
        time.sleep(_TURN_SECONDS + 1)  # they count from the end of their computation


def _has_last_receipt(miner):
    """Whether the miner has the receipt for its last order. If not, it waits some seconds for the same run."""
    orders = list(re.finditer(r"^(round \d+): \d+ sequence", out := miner.out, re.MULTILINE))
    return not orders or f"{orders[-1][1]}: admitted by" in out[orders[-1].end() :]


@pytest.fixture
def federation(tmp_path, corpus, shared, preset):
    """A federation of this test's own, with the session's wallets and its cache of tokenised text."""
    (tmp_path / ".cache").symlink_to(shared.folder / ".cache")
    own = Federation(tmp_path, corpus, shared.wallets, preset)
    yield own
    own.close()


@pytest.fixture
def gate(tmp_path):
    """A closed gate."""
    return Gate(tmp_path / "gate")
