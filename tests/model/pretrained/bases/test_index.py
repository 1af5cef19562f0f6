"""The index of bases, where the hub's cache cannot be written."""

import pytest
from huggingface_hub import constants

from fedgpt2.errors import SetupError
from fedgpt2.system.storage.bases import locate, register


@pytest.fixture
def weights(tmp_path, monkeypatch):
    """A file, which also stands in the way of the hub's cache; root would ignore the mode of a folder."""
    file = tmp_path / "model.safetensors"
    file.write_bytes(b"weights")
    monkeypatch.setattr(constants, "HF_ASSETS_CACHE", str(file / "assets"))
    return file


def test_a_base_is_found_by_an_index_in_the_home_folder(weights, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    digest = register([weights])
    assert locate(digest) == [weights]
    monkeypatch.setattr(constants, "HF_ASSETS_CACHE", str(tmp_path / "assets"))  # as on the cluster's login node
    assert locate(digest) == [weights]


def test_without_any_folder_to_write_to_the_error_names_the_variable(weights, monkeypatch):
    monkeypatch.setenv("HOME", str(weights))
    with pytest.raises(SetupError, match="HF_ASSETS_CACHE"):
        register([weights])
