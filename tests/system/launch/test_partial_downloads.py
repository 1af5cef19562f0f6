"""Partial downloads at the exit of a process."""

from huggingface_hub import constants

from fedgpt2.system.launch.start_and_exit import remove_partial_downloads


def test_only_the_partial_files_of_this_process_are_removed(tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    blobs = tmp_path / "models--a--b" / "blobs"
    blobs.mkdir(parents=True)
    (blobs / "other.incomplete").touch()
    with (blobs / "own.incomplete").open("wb"), (blobs / "whole").open("wb"):
        remove_partial_downloads()
    assert sorted(file.name for file in blobs.iterdir()) == ["other.incomplete", "whole"]
