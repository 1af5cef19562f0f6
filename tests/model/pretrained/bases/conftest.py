"""Each test has caches of its own, and can reach no hub but its own."""

import shutil

import pytest
from huggingface_hub import constants

from tests.model.lora.bases import save_base
from tests.model.pretrained.bases.hub import TOKEN, serving


@pytest.fixture(autouse=True)
def move_to(tmp_path, monkeypatch):
    """Returns a function that gives this process the caches of the machine with some name."""

    def move(machine):
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / machine / "hub"))
        monkeypatch.setattr(constants, "HF_ASSETS_CACHE", str(tmp_path / machine / "assets"))

    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    move("host")
    return move


@pytest.fixture(scope="session")
def saved_base(tmp_path_factory):
    return save_base(tmp_path_factory.mktemp("base"))


@pytest.fixture
def base(saved_base, tmp_path):
    return shutil.copytree(saved_base, tmp_path / "base")


@pytest.fixture
def hub(base, monkeypatch):
    """It has `base`, and the user has logged in."""
    with serving(base) as server:
        monkeypatch.setattr(constants, "ENDPOINT", server.url)
        monkeypatch.setattr(
            constants, "HUGGINGFACE_CO_URL_TEMPLATE", server.url + "/{repo_id}/resolve/{revision}/{filename}"
        )
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_TELEMETRY", True)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", False)
        monkeypatch.setenv("HF_TOKEN", TOKEN)
        yield server
