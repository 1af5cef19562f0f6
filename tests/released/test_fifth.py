"""The runs of 8fc1136 open whole, and are ranked, exported and resumed. That release wrote every expected value."""

from contextlib import closing

import msgspec
import pytest
import torch
from safetensors.torch import load_file

import fedgpt2
from fedgpt2.config import ValidatorConfig
from fedgpt2.reporting.ledger.ledger import Ledger
from fedgpt2.validator.ranking.table import ranks
from fedgpt2.validator.run.summary import read_rounds
from tests.federation.program import start_server
from tests.federation.test_released_runs import federation, like, ranking, read  # noqa: F401
from tests.released.archives import FIFTH_FLAGS, FIFTH_ROUNDS, HONEST, unpack

# ruff: noqa: F811  (the imported fixture)


@pytest.fixture
def shared():
    """Of all that the tests in tests/federation share, these need only the server that starts programs."""
    start_server()


@pytest.fixture(params=FIFTH_FLAGS)
def name(request, federation, monkeypatch):
    """The name of a run, unpacked in the working directory."""
    unpack(request.param, federation.folder)
    monkeypatch.chdir(federation.folder)
    return request.param


def as_json(value):
    return msgspec.json.decode(msgspec.json.encode(value))


def test_every_record_is_read_whole_and_the_ledger_stays_unchanged(federation, name):
    file = federation.folder / name / "ledger.sqlite"
    stored = file.read_bytes()
    with closing(Ledger(file, reading=True)) as ledger:
        ledger.verify(head=read(federation, f"{name}.export.json")["ledger_head"])
        then = [msgspec.json.decode(line) for line in ledger.lines()]
    assert len(then) == FIFTH_ROUNDS[name]
    assert like(as_json(list(fedgpt2.open_run(name).records())), then) == then
    assert file.read_bytes() == stored


def test_it_is_ranked_as_before(federation, name):
    for kind, flags in {"ranking": (), "replay": ("--replay",)}.items():
        then = read(federation, f"{name}.{kind}.json")
        assert like(ranking(federation, name, *flags), then) == then


def test_it_is_exported_as_before(federation, name):
    fedgpt2.export(name, "model", bases=["lora-base"])
    then = read(federation, f"{name}.export.json")
    del then["package"]
    assert like(read(federation, "model/run.json"), then) == then
    tolerance = 1e-6 if name == "lora" else 0  # merging multiplies matrices
    weights = load_file("model/model.safetensors")
    torch.testing.assert_close(weights, load_file(f"{name}.export.safetensors"), rtol=0, atol=tolerance)


@pytest.mark.parametrize("name", ["streamed"], indirect=True)
def test_a_restart_knows_all_rounds_of_a_ledger_with_a_summary(federation, name):
    with closing(Ledger(federation.folder / name / "ledger.sqlite")) as ledger:
        assert ledger.summary()
        then = msgspec.json.decode(ledger.meta("ranking"))
        known = read_rounds(ValidatorConfig(), ledger)
    assert known.workload.tokens == read(federation, f"{name}.export.json")["tokens"]
    assert like(as_json(ranks(known.ranking.table)), then) == then


def resume(federation, name, rounds):
    """Go on with a run, without any of its training settings."""
    machine = {
        "wallet": {"name": "validator", "hotkey": "V", "path": "wallets"},
        "device": "cpu",
        "run": {"dir": name, "threads": 1},
    }
    if name == "streamed":
        federation.source = "corpus.txt"
        ports = [str(federation.miner(key).port) for key in HONEST[:2]]
        fedgpt2.run_validator(rounds=rounds, axons={"addresses": ports}, round={"min_miners": 2}, **machine)
    else:
        own = {"validator": {"port": 0}, "gradient": {"precision": "fp32"}, "base": {"allow": ["lora-base"]}}
        fedgpt2.train(rounds=rounds, **own, **machine)


def test_it_goes_on_as_its_version_did(federation, name):
    then = read(federation, f"{name}.resumed.jsonl")
    begun = read(federation, f"{name}/config.json")
    done = FIFTH_ROUNDS[name]
    resume(federation, name, len(then))

    rows = federation.rows(name)
    assert rows[:done] == then[:done]
    assert rows[done]["parent"] == then[done]["parent"]
    for now, wanted in zip(rows[done:], then[done:], strict=True):
        if name == "streamed":  # its orders follow the speed of the machine
            assert "streaming" in now["plan"]
            assert [miner["status"] for miner in now["miners"]] == ["admitted"] * 2
        else:
            assert like(now["deal"], wanted["deal"]) == wanted["deal"]
            assert (now["tokens"], now["lr"]) == (wanted["tokens"], pytest.approx(wanted["lr"]))
            tolerance = 0.02 if name == "lora" else 1e-4  # some CPUs hold a frozen base in bf16
            assert now["train_loss"] == pytest.approx(wanted["train_loss"], abs=tolerance)

    info = read(federation, f"{name}/config.json")
    for key in ("defaults", "direct", "manifest_digest", "model"):
        assert info.get(key) == begun.get(key)
    kept = {group: begun["settings"][group] for group in ("lora", "codec", "optimizer", "aggregation", "ranking")}
    assert like(info["settings"], kept) == kept
    assert ranking(federation, name, "--replay")["replay"]["differences"] == []
