from contextlib import closing

import pytest

from tests.training.privacy.home import Home
from tests.training.privacy.site import adapted, save_bases


@pytest.fixture(scope="session")
def bases(tmp_path_factory):
    """The folders of a tiny GPT-2 and a tiny Llama, by name."""
    return save_bases(tmp_path_factory.mktemp("bases"))


@pytest.fixture
def home(bases, tmp_path):
    with closing(Home(tmp_path, adapted(bases["gpt2"], 0.05))) as home:
        yield home
