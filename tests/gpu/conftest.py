"""Federations on GPUs, whose processes end with the test."""

import pytest

from tests.federation.federation import write_corpus
from tests.federation.program import start_server
from tests.gpu.federation import OnGpus


@pytest.fixture(scope="session")
def corpus(tmp_path_factory):
    """A text file."""
    return write_corpus(tmp_path_factory.mktemp("text") / "corpus.txt")


@pytest.fixture
def gpus(tmp_path, corpus, kind):
    """A federation on GPUs of the test's parameter `kind`."""
    start_server()
    federation = OnGpus(tmp_path, corpus, kind)
    yield federation
    federation.close()
