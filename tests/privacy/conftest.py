import pytest

from tests.privacy.site import save_bases


@pytest.fixture(scope="session")
def bases(tmp_path_factory):
    """The folders of a tiny GPT-2 and a tiny Llama, by name."""
    return save_bases(tmp_path_factory.mktemp("bases"))
