"""Updates on disk: each is written once, and what a damaged one makes useless is left out."""

from pathlib import Path

import pytest
import torch

from fedgpt2.model.flat_state import FlatState
from fedgpt2.training import codec
from fedgpt2.training.weights.saved_blobs import read_blobs, remove_blobs, save_blobs
from fedgpt2.training.weights.versions import StateBlob, WeightVersions


@pytest.fixture
def updates() -> list[StateBlob]:
    """The three latest updates of a run."""
    weights = FlatState({"a": (100_000,)})
    versions = WeightVersions(weights, codec.get("fp32", "state"), codec.get("int4", "update"))
    for _ in range(3):
        weights.flat.add_(torch.randn(100_000))
        versions.advance()
    return list(versions.kept)


def test_they_come_back(tmp_path: Path, updates: list[StateBlob]) -> None:
    folder = tmp_path / "updates"
    save_blobs(folder, updates[:2])
    written = (folder / updates[0].ref.digest).stat().st_mtime_ns
    save_blobs(folder, updates)
    assert (folder / updates[0].ref.digest).stat().st_mtime_ns == written
    found = read_blobs(folder, [each.ref for each in updates])
    assert [each.ref for each in found] == [each.ref for each in updates]
    assert [bytes(each.body.header) + bytes(each.body.data) for each in found] == [
        bytes(each.body.header) + bytes(each.body.data) for each in updates
    ]


@pytest.mark.parametrize("damage", ["remove", "cut", "flip"])
def test_those_before_a_damaged_one_are_left_out(tmp_path: Path, updates: list[StateBlob], damage: str) -> None:
    save_blobs(tmp_path, updates)
    path = tmp_path / updates[1].ref.digest
    data = bytearray(path.read_bytes())
    path.unlink()
    if damage != "remove":
        data[-1] ^= 1
        path.write_bytes(data[:-1] if damage == "cut" else data)
    assert [each.ref for each in read_blobs(tmp_path, [each.ref for each in updates])] == [updates[2].ref]


def test_old_ones_are_removed(tmp_path: Path, updates: list[StateBlob]) -> None:
    save_blobs(tmp_path, updates)
    remove_blobs(tmp_path, {updates[2].ref.digest})
    assert [path.name for path in tmp_path.iterdir()] == [updates[2].ref.digest]
    remove_blobs(tmp_path / "none", ())
