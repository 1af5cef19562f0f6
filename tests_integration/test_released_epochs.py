"""Real programs of the releases in today's runs, which have shuffled epochs and, on conversations, masks."""

import json
import math

import pytest
from tests.data.refinedweb import repository
from tests.federation.federation import free_port, write_corpus
from tests.federation.program import wait_until
from tests.federation.test_refinedweb import SHAPE
from tests.support.sum_conversations import write_conversations
from tests.support.waiting import TIMEOUT

import fedgpt2
from fedgpt2.data.manifest import read_manifest

from .test_released_peers import FIFTH, FOURTH, RELEASES, ROOT, THIRD, TODAY
from .test_released_peers import peers as peers
from .test_released_peers import sources as sources

OVERLAP = "its sequences may overlap"
WITHOUT = "cannot take masks"
CHAT = ("--data.seq_len", 32)


def statuses(row):
    return [miner["status"] for miner in row["miners"]]


@pytest.mark.parametrize("data", ["sample", "text", "refinedweb"])
def test_miners_of_all_releases_are_admitted_and_paid_beside_a_new_one(peers, data):
    peers.source = f"text:{write_corpus(peers.folder / 'a.txt')}" if data == "text" else data
    with repository(SHAPE, pieces=1).serve() as hub:
        peers.environment["HF_ENDPOINT"] = hub.url
        versions = (*RELEASES, TODAY)
        miners = [
            peers.miner(version, version, "--data.cache", peers.folder / f"{version}.cache") for version in versions
        ]
        flags = () if data == "sample" else ("--data.max_slots", len(versions))
        validator = peers.train(TODAY, miners, *flags, "--data.cache", peers.folder / "cache", "--round.quorum", 1)
    records = peers.all_admitted(miners)
    pay = {version: record["pay"] for version, record in zip(versions, records, strict=True)}
    assert min(pay.values()) > 0.1, pay
    shuffling = {str(record["slot"]) for record in records[versions.index(FIFTH) :]}
    assert all(row["deal"]["orders"].keys() == shuffling for row in peers.rows())
    assert len(validator.lines(OVERLAP)) == len(versions) - len(shuffling)


def test_released_miners_are_sent_their_pages_beside_a_miner_that_is_sent_its_sequences(peers):
    miners = [peers.miner(version, version, connects=True) for version in (THIRD, FOURTH, TODAY)]
    peers.source = f"text:{write_corpus(peers.folder / 'a.txt')}"
    peers.train(TODAY, miners, "--data.share", "--data.max_slots", 3, "--aggregation.gate", "false")
    peers.all_admitted(miners)
    assert all(miner.lines("getting the text from validator") for miner in miners[:-1])
    assert miners[-1].lines("getting training data from validator")


@pytest.mark.parametrize("release", [THIRD, FOURTH])
def test_a_released_follower_comes_late_takes_over_and_gives_the_epoch_back(peers, release):
    miners = [peers.miner(TODAY, "one")]
    port = free_port()
    shared = ("--axons", miners[0].axon, *peers.common(), "--followers.host", "127.0.0.1")
    new = ("validator", "--wallet.name", "validator", "--run.dir", peers.folder / "run", *shared)
    old = ("validator", "--wallet.name", "follower", "--run.dir", peers.folder / "copy", *shared)
    new_key = peers.hotkey("validator")
    old_key = peers.hotkey("follower")

    def follow_for_a_while(leader, follower):
        wait_until(lambda: len(follower.lines("/9999")) >= 3, "checked rounds", [leader, follower])
        leader.interrupt()
        follower.interrupt()

    serving = ("--rounds", 9999, "--followers.port", port, "--followers.hotkeys")
    small = ("--model.preset", "tiny", "--data.seq_len", 16, "--data.windows", 4, "--run.eval_windows", 4)
    leader = peers.run("first", TODAY, *new, *small, *serving, old_key)
    leader.wait_for("round 2/")
    follow_for_a_while(leader, peers.run("late", release, *old, "--follow", f"{new_key}@127.0.0.1:{port}"))
    assert len(leader.lines("lacks shuffled epochs")) == 1

    follower = peers.run("former", TODAY, *new, "--follow", f"{old_key}@127.0.0.1:{port}")
    follow_for_a_while(peers.run("successor", release, *old, *serving, new_key), follower)

    peers.run("again", TODAY, *new, "--rounds", len(peers.rows()) + 1).ended()
    *earlier, last = peers.rows()
    ((_, _, stop),) = [row for row in earlier if "deal" in row][-1]["deal"]["orders"]["0"]
    assert last["deal"]["orders"]["0"] == [[0, stop, stop + 4]]
    assert not list(peers.folder.glob("*/evidence"))


@pytest.fixture
def chat(peers):
    peers.source = str(write_conversations(peers.folder / "chat.jsonl"))
    return peers


def validator_of(peers, axons, *flags, command=("validator",), run="run"):
    argv = ("--wallet.name", "validator", "--axons", *axons, "--model.preset", "tiny", "--data.windows", 4, *CHAT)
    return peers.run(command[0], TODAY, *command, *argv, "--run.dir", peers.folder / run, *peers.common(), *flags)


def test_a_validator_that_starts_first_does_without_masks_for_a_released_miner_and_keeps_to_that(chat):
    new = chat.miner(TODAY, "new")
    port = free_port()
    validator = validator_of(chat, [new.axon, port], "--rounds", 2, "--round.min_miners", 2)
    validator.wait_for("whether they support loss masks")
    old = chat.miner(FOURTH, "old", "--axon.port", port)
    validator.ended()
    assert str(port) in validator.lines(WITHOUT)[0]
    assert [statuses(row) for row in chat.rows()] == [["admitted"] * 2] * 2

    validator_of(chat, [new.axon], "--rounds", 3).ended()
    assert len(chat.rows()) == 3
    assert not read_manifest(chat.folder / "run").packed
    exported = fedgpt2.export(chat.folder / "run", chat.folder / "export")
    for model in (chat.folder / "run", exported):
        assert math.isfinite(fedgpt2.evaluate(model, data=chat.source, windows=4, device="cpu").loss)

    for run in ("run", "typed"):
        refused = validator_of(chat, [old.axon], "--rounds", 4, "--data.loss", "assistant", run=run)
        refused.ended(2)
        assert "--data.loss assistant" in refused.err
    doctor = validator_of(chat, [old.axon], command=("doctor", "validator"), run="other")
    doctor.ended()
    assert doctor.lines(WITHOUT)
    assert doctor.lines(OVERLAP)


def test_new_peers_keep_the_masks_and_a_later_arrival_is_told_why_it_is_left_out(chat):
    new = chat.miner(TODAY, "new", connects=True)
    follower = chat.follower(TODAY, [new])
    chat.train(TODAY, [new], *CHAT, *follower.serving, rounds=3)
    follower.ended()
    assert read_manifest(chat.folder / "copy").packed
    assert not (chat.folder / "copy" / "evidence").exists()

    old = chat.miner(FOURTH, "old")
    validator = chat.train(TODAY, [old, new], *CHAT, needed=1)
    assert statuses(chat.rows()[-1]) == ["admitted"]
    doctor = validator_of(chat, [old.axon], command=("doctor", "validator"))
    doctor.ended(1)
    assert [len(program.lines("with loss masks")) for program in (validator, old, doctor)] == [1, 1, 1]


def test_a_run_does_without_masks_for_released_peers_that_call_it(chat):
    miner = chat.miner(FOURTH, "old", connects=True)
    follower = chat.follower(FOURTH, [miner])
    validator = chat.train(TODAY, [miner], *CHAT, *follower.serving)
    follower.ended()
    (line,) = validator.lines(WITHOUT)
    assert miner.hotkey in line
    assert chat.hotkey("follower") in line
    assert [row["model"] for row in chat.rows("copy")] == [row["model"] for row in chat.rows()]


@pytest.mark.parametrize("version", [FOURTH, TODAY])
def test_a_validator_that_may_take_over_has_a_say_on_masks(chat, version):
    miner = chat.miner(TODAY, "new")
    listed = [f"{chat.hotkey(name)}@127.0.0.1:{free_port()}" for name in ("validator", "second")]
    group = ("--takeover.validators", *listed, "--followers.host", "127.0.0.1", "--followers.port")
    own = ("--wallet.name", "second", "--axons", miner.axon, "--run.dir", chat.folder / "copy", *chat.common())
    second = chat.run("second", version, "validator", *own, *group, free_port())
    validator_of(chat, [miner.axon], "--rounds", 3, *group, free_port()).ended()
    second.ended()
    assert read_manifest(chat.folder / "run").packed == (version == TODAY)
    assert [row["model"] for row in chat.rows("copy")] == [row["model"] for row in chat.rows()]


@pytest.mark.parametrize("command", [("train", "--validator.port", 0), ("simulate", "--miners", 1)])
def test_a_run_does_without_masks_for_a_released_plugin(peers, monkeypatch, command):
    peers.source = str(write_conversations(peers.folder / "chat.jsonl"))
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests" / "federation"))
    plugin = ("--gradient.strategy", "plugin", "--gradient.plugin", "thrifty_plugin:gradient")
    flags = ("--model.preset", "tiny", "--rounds", 3, "--run.dir", peers.folder / "run", "--device", "cpu")
    training = peers.run("train", TODAY, *command, *plugin, *flags, "--data.source", peers.source)
    assert training.exit_code(TIMEOUT) == 0, training.told()
    assert WITHOUT in training.out + training.err  # a simulation reports on stderr
    assert json.loads((peers.folder / "run" / "config.json").read_text())["settings"]["data"]["loss"] == "all"
    assert statuses(peers.rows()[-1]) == ["admitted"]
