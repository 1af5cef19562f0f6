"""The miners of examples/ announce nothing optional. They take part beside ours, or are left out with the reason."""

import sys

import pytest
from tests.federation.program import wait_until
from tests.support.documents import ROOT
from tests.support.sum_conversations import write_conversations

from fedgpt2.data.manifest import read_manifest
from tests_integration.peers import Command, listening, peers  # noqa: F401

# ruff: noqa: F811  (the imported fixture)

ASSETS = ROOT / "src" / "fedgpt2" / "data" / "assets"
NUMPY = (sys.executable, ROOT / "examples" / "numpy_miner.py")
ROUNDS = 5
FP32_BYTES = 4 * 811_728  # of the model `tiny`


def example(peers, name, *command):
    return listening(peers.start(name, [*command, "--port", 0, "--assets", ASSETS], kind=Command))


def test_they_get_fp32_and_slots_in_a_run_with_updates_and_epochs(peers, javascript):
    miners = [example(peers, "numpy", *NUMPY), example(peers, "js", "node", javascript / "miner.js")]
    miners.append(peers.miner("ours", connects=True))
    peers.train(miners, rounds=ROUNDS)

    rows = peers.rows()
    assert [(row["round"], row["applied"]) for row in rows] == [(number + 1, True) for number in range(ROUNDS)]
    for row in rows:
        assert {each["hotkey"]: each["status"] for each in row["miners"]} == {m.hotkey: "admitted" for m in miners}
    for miner in miners:
        wait_until(lambda m=miner: len(m.lines(": admitted by") + m.lines(": receipt ")) == ROUNDS, "receipts", [miner])
        assert miner.err == ""

    by_hotkey = {each["hotkey"]: each for each in rows[-1]["miners"]}
    records = [by_hotkey[miner.hotkey] for miner in miners]
    sizes = [(each["bytes_down"] / FP32_BYTES, each["bytes_up"] / FP32_BYTES) for each in records]
    whole, int4 = (pytest.approx((share, share), abs=0.01) for share in (1, 4.25 / 32))
    assert sizes == [whole, whole, int4]
    assert all(row["deal"]["orders"].keys() == {str(records[-1]["slot"])} for row in rows)
    *without_logs, ours = (each["pay"] for each in records)
    assert without_logs == pytest.approx([0.02 * ours] * 2, rel=0.5)  # docs/pay.md, "Weaker proofs"


def test_a_run_on_conversations_keeps_its_masks_and_leaves_out_a_miner_without_them(peers):
    peers.source = str(write_conversations(peers.folder / "chat.jsonl"))
    minimal, ours = example(peers, "numpy", *NUMPY), peers.miner("ours", connects=True)
    follower = peers.follower([ours])
    flags = ("--data.seq_len", 32, "--axons.wait_seconds", 30, *follower.serving)
    validator = peers.train([minimal, ours], *flags, rounds=3, needed=1)
    follower.ended()

    for row in peers.rows():
        assert [(each["hotkey"], each["status"]) for each in row["miners"]] == [(ours.hotkey, "admitted")]
    assert len(validator.lines("loss masks")) == 1
    assert read_manifest(peers.folder / "run").packed
    assert read_manifest(peers.folder / "copy").packed
    assert not (peers.folder / "copy" / "evidence").exists()
