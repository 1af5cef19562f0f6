"""Runs that released versions wrote are resumed, ranked and exported.

Each archive in tests/released/ has a run directory of four miners, and what the same version then gave for it:
NAME.ranking.json (`ranking --json`), NAME.export.json (run.json of `export`), and NAME.resumed.jsonl (rounds.jsonl
after two more rounds). The validator had the flags below, and `--rounds`.
"""

import json
import tarfile
from pathlib import Path

import pytest
from safetensors.torch import load_file

ARCHIVES = Path(__file__).parents[1] / "released"
FLAGS = ("--model.preset", "1x1x2x16", "--checkpoint.keep", 1, "--round.min_miners", 4)
PROFILES = {"default": (), "wan": ("--codec.profile", "wan")}


@pytest.fixture(params=PROFILES)
def name(request, federation):
    """The name of a run, unpacked in the federation's folder."""
    with tarfile.open(ARCHIVES / f"a612d1d-{request.param}.tar.xz") as archive:
        archive.extractall(federation.folder, filter="data")
    return request.param


def output(federation, *argv):
    program = federation.start(argv[0], argv)
    program.ended()
    return program.out


def scheduled(row):
    """What the settings decide about a round."""
    share = row["gate"]["share"]
    sent = [(miner["tokens"], miner["status"]) for miner in row["miners"]]
    return row["round"], sent, row["val_loss"] is not None, row["lr"] / share if share else None


def test_it_is_ranked_as_before(federation, name):
    then = json.loads((federation.folder / f"{name}.ranking.json").read_text())
    assert json.loads(output(federation, "ranking", "--run.dir", name, "--json")) == then
    replayed = json.loads(output(federation, "ranking", "--run.dir", name, "--json", "--replay"))
    assert replayed["miners"] == then["miners"]


def test_it_is_exported_as_before(federation, name):
    output(federation, "export", "--run.dir", name, "--out", "model")
    then = json.loads((federation.folder / f"{name}.export.json").read_text())
    now = json.loads((federation.folder / "model" / "run.json").read_text())
    assert {key: now[key] for key in then if key != "package"} == {key: then[key] for key in then if key != "package"}
    (saved,) = (federation.folder / name / "checkpoints").iterdir()
    weights = load_file(saved / ("broadcast.safetensors" if name == "wan" else "model.safetensors"))
    exported = load_file(federation.folder / "model" / "model.safetensors")
    assert all(tensor.equal(weights[key.removeprefix("transformer.")]) for key, tensor in exported.items())


def test_it_goes_on_with_its_own_defaults(federation, name):
    federation.source = "sample"
    miners = [federation.miner(f"M{number}") for number in range(4)]
    then = [json.loads(line) for line in (federation.folder / f"{name}.resumed.jsonl").read_text().splitlines()]
    before, begun = federation.rows(name), json.loads((federation.folder / name / "config.json").read_text())
    argv = ["validator", "--wallet.name", "validator", "--run.dir", name, "--rounds", len(then), *federation.common()]
    federation.start("validator", [*argv, *FLAGS, *PROFILES[name], "--axons", *(each.port for each in miners)]).ended()

    rows, info = federation.rows(name), json.loads((federation.folder / name / "config.json").read_text())
    assert rows[: len(before)] == before
    assert rows[len(before)]["parent"] == before[-1]["model"]
    for now, wanted in zip(map(scheduled, rows), map(scheduled, then), strict=True):
        assert now[:3] == wanted[:3]
        assert None in (now[3], wanted[3]) or now[3] == pytest.approx(wanted[3])  # the loss gate may skip other steps
    assert info["manifest_digest"] == begun["manifest_digest"]
    for group in ("data", "codec", "checkpoint"):
        assert info["settings"][group] == begun["settings"][group]
    assert info["settings"]["optimizer"]["momentum"] == begun["settings"]["optimizer"]["momentum"]
    assert json.loads(output(federation, "ranking", "--run.dir", name, "--json", "--replay"))["round"] == len(then)
