"""The runs of 8fc1136 and later open whole, and are ranked, exported and resumed as their releases did it."""

from contextlib import closing

import msgspec
import pytest
import torch
from safetensors.torch import load_file

import fedgpt2
from fedgpt2.config import ValidatorConfig
from fedgpt2.reporting.ledger.ledger import Ledger
from fedgpt2.validator.ranking.replay import replay
from fedgpt2.validator.ranking.table import ranks
from fedgpt2.validator.run.summary import read_rounds
from tests.federation.federation import free_port
from tests.federation.program import start_server
from tests.federation.test_released_runs import federation, like, ranking, read  # noqa: F401
from tests.released.archives import (
    EIGHTH_ROUNDS,
    FIFTH_ROUNDS,
    HONEST,
    SEVENTH_ROUNDS,
    SHIRKER,
    SIXTH_ROUNDS,
    unpack,
    write_hotkey,
)

# ruff: noqa: F811  (the imported fixture)

ROUNDS = FIFTH_ROUNDS | SIXTH_ROUNDS | SEVENTH_ROUNDS | EIGHTH_ROUNDS


@pytest.fixture
def shared():
    """Of all that the tests in tests/federation share, these need only the server that starts programs."""
    start_server()


@pytest.fixture(params=ROUNDS)
def name(request, federation, monkeypatch):
    """The name of a run, unpacked in the working directory."""
    unpack(request.param, federation.folder)
    monkeypatch.chdir(federation.folder)
    return request.param


def as_json(value):
    return msgspec.json.decode(msgspec.json.encode(value))


@pytest.mark.slow
def test_every_record_is_read_whole_and_the_ledger_stays_unchanged(federation, name):
    file = federation.folder / name / "ledger.sqlite"
    stored = file.read_bytes()
    with closing(Ledger(file, reading=True)) as ledger:
        ledger.verify(head=read(federation, f"{name}.export.json")["ledger_head"])
        then = [msgspec.json.decode(line) for line in ledger.lines()]
    assert len(then) == ROUNDS[name]
    assert like(as_json(list(fedgpt2.open_run(name).records())), then) == then
    assert file.read_bytes() == stored


@pytest.mark.slow
def test_it_is_ranked_as_before(federation, name):
    for kind, flags in {"ranking": (), "replay": ("--replay",)}.items():
        then = read(federation, f"{name}.{kind}.json")
        assert like(ranking(federation, name, *flags), then) == then


@pytest.mark.slow
def test_it_is_exported_as_before(federation, name):
    fedgpt2.export(name, "model", bases=[f"{name}-base"])
    then = read(federation, f"{name}.export.json")
    del then["package"]
    assert like(read(federation, "model/run.json"), then) == then
    tolerance = 1e-6 if name in ("lora", "joined", "complete") else 0  # merging multiplies matrices
    weights = load_file("model/model.safetensors")
    torch.testing.assert_close(weights, load_file(f"{name}.export.safetensors"), rtol=0, atol=tolerance)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["streamed", "checked", "staked"], indirect=True)
def test_a_restart_knows_all_rounds_of_a_ledger_with_a_summary(federation, name):
    with closing(Ledger(federation.folder / name / "ledger.sqlite")) as ledger:
        assert ledger.summary()
        then = msgspec.json.decode(ledger.meta("ranking"))
        known = read_rounds(ValidatorConfig(), ledger)
    assert known.workload.tokens == read(federation, f"{name}.export.json")["tokens"]
    assert like(as_json(ranks(known.ranking.table)), then) == then


def calling_miners(federation, port):
    """Start miners that connect themselves to the validator, and so count as remote; returns their hotkeys."""
    address = f"{write_hotkey(federation.wallets, 'validator', 'V')}@127.0.0.1:{port}"
    for key in HONEST[:2]:
        own = ("--wallet.name", "miners", "--wallet.hotkey", key, "--run.dir", key, "--gradient.precision", "fp32")
        federation.start(key, ["miner", "--validator", address, *own, *federation.common()]).wait_for("--axons")
    return [write_hotkey(federation.wallets, "miners", key) for key in HONEST[:2]]


def resume(federation, name, rounds):
    """Go on with a run, without any of its training settings."""
    federation.source = "corpus.txt"
    machine = {
        "wallet": {"name": "validator", "hotkey": "V", "path": "wallets"},
        "device": "cpu",
        "run": {"dir": name, "threads": 1},
    }
    if name in ("streamed", "checked", "staked", "logged", "stopped"):
        keys = HONEST[:2] if name in ("streamed", "stopped") else (*HONEST[:2], SHIRKER)
        ports = [str(federation.miner(key).port) for key in keys]
        fedgpt2.run_validator(rounds=rounds, axons={"addresses": ports}, round={"min_miners": len(keys)}, **machine)
    elif name == "sparse":
        port = free_port()
        own = {
            "validator": {"host": "127.0.0.1", "port": port},
            "axons": {"addresses": calling_miners(federation, port)},
        }
        fedgpt2.run_validator(rounds=rounds, round={"min_miners": 2}, **own, **machine)
    else:
        own = {"validator": {"port": 0}, "gradient": {"precision": "fp32"}, "base": {"allow": [f"{name}-base"]}}
        fedgpt2.train(rounds=rounds, **own, **machine)


def further_rounds(federation, name):
    """Resume a run, and check that it keeps its rounds and settings; returns today's new rounds and its release's."""
    then = read(federation, f"{name}.resumed.jsonl")
    begun = read(federation, f"{name}/config.json")
    done = ROUNDS[name]
    resume(federation, name, len(then))

    rows = federation.rows(name)
    assert rows[:done] == then[:done]
    assert rows[done]["parent"] == then[done]["parent"]
    assert len(rows) == len(then)

    info = read(federation, f"{name}/config.json")
    for key in ("defaults", "direct", "manifest_digest", "model"):
        assert info.get(key) == begun.get(key)
    kept = {group: begun["settings"][group] for group in ("lora", "codec", "optimizer", "aggregation", "ranking")}
    assert like(info["settings"], kept) == kept
    assert ranking(federation, name, "--replay")["replay"]["differences"] == []
    return rows[done:], then[done:]


@pytest.mark.parametrize("name", [*FIFTH_ROUNDS, "interrupted"], indirect=True)
def test_it_goes_on_as_its_version_did(federation, name):
    for now, wanted in zip(*further_rounds(federation, name), strict=True):
        if name == "streamed":  # its orders follow the speed of the machine
            assert "streaming" in now["plan"]
            assert [miner["status"] for miner in now["miners"]] == ["admitted"] * 2
        else:
            assert like(now["deal"], wanted["deal"]) == wanted["deal"]
            assert (now["tokens"], now["lr"]) == (wanted["tokens"], pytest.approx(wanted["lr"]))
            tolerance = 0.02 if name == "lora" else 1e-4  # some CPUs hold a frozen base in bf16
            assert now["train_loss"] == pytest.approx(wanted["train_loss"], abs=tolerance)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["checked"], indirect=True)
def test_a_streaming_run_goes_on_and_remembers_who_failed_its_checks(federation, name):
    shirker = write_hotkey(federation.wallets, "miners", SHIRKER)
    for now, wanted in zip(*further_rounds(federation, name), strict=True):
        assert now["plan"]["streaming"]["fragments"] == wanted["plan"]["streaming"]["fragments"]
        assert [miner["status"] for miner in now["miners"]] == ["admitted"] * 3
        assert [miner["hotkey"] for miner in now["miners"] if not miner["pay"]] == [shirker]
        assert now["roster"] == wanted["roster"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["sparse"], indirect=True)
def test_a_run_with_planned_codecs_keeps_sparse_gradients_and_computing_ahead(federation, name):
    """The first new round is planned by the slow links and miners in the records, whatever this machine does."""
    rows, then = further_rounds(federation, name)
    codec = read(federation, "sparse/config.json")["settings"]["codec"]
    assert (codec["gradient"], codec["update"]) == ("planned", "planned")
    now, wanted = (each[0]["plan"]["transfers"] for each in (rows, then))
    assert list(now["gradients"].values()) == ["sparse16"] * 2
    assert (now["update"], now["ahead"]) == (wanted["update"], wanted["ahead"])
    assert len(now["ahead"]) == 2
    assert all([miner["status"] for miner in row["miners"]] == ["admitted"] * 2 for row in rows)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["joined"], indirect=True)
def test_a_host_goes_on_alone_and_its_friend_keeps_its_verified_tokens(federation, name):
    friend = write_hotkey(federation.wallets, "miners", HONEST[0])
    before = {miner["hotkey"]: miner["total"] for miner in read(federation, "joined.ranking.json")["miners"]}
    rows, _ = further_rounds(federation, name)
    after = {miner["hotkey"]: miner["total"] for miner in ranking(federation, name)["miners"]}
    assert all(row["applied"] for row in rows)
    assert after[friend] == before[friend] > 0
    assert sum(after.values()) == sum(before.values()) + sum(row["tokens"] for row in rows)


@pytest.mark.slow
@pytest.mark.parametrize("name", [*SEVENTH_ROUNDS, "audited", "stalled"], indirect=True)
def test_each_round_with_pay_by_periods_replays_bit_for_bit(name):
    records = list(fedgpt2.open_run(name).records())
    for record, (_, again) in zip(records, replay(records), strict=True):
        then = as_json(record.miners)
        assert like(as_json(again.miners), then) == then, record.round


@pytest.mark.slow
@pytest.mark.parametrize("name", SEVENTH_ROUNDS, indirect=True)
def test_each_miner_keeps_its_credit_or_its_debt_when_the_run_goes_on(federation, name):
    """No payout falls into the new rounds, and `stopped` was stopped while an honest miner's check was open."""
    shirker = write_hotkey(federation.wallets, "miners", SHIRKER)
    before = {miner["hotkey"]: miner for miner in read(federation, f"{name}.ranking.json")["miners"]}
    assert any(miner["at_stake"] for hotkey, miner in before.items() if hotkey != shirker) == (name == "stopped")
    rows, _ = further_rounds(federation, name)
    after = {miner["hotkey"]: miner for miner in ranking(federation, name)["miners"]}

    admitted = [miner for row in rows for miner in row["miners"] if miner["status"] == "admitted"]
    assert admitted
    for hotkey, then in before.items():
        now = after[hotkey]
        worked = sum(miner["tokens"] for miner in admitted if miner["hotkey"] == hotkey)
        assert now["payout"] == then["payout"]
        if hotkey == shirker:
            assert now["credit"] <= then["credit"] + worked
        else:
            assert (now["credit"], now["total"]) == (then["credit"] + worked, then["total"] + worked)
