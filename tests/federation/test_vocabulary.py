"""A vocabulary of 70,000 tokens, trained on the run's text, with real processes and sockets."""

import json
import random
import shutil

import pytest
import transformers

import fedgpt2
from fedgpt2.api.language_model import open_any
from fedgpt2.config import DataSource
from fedgpt2.data.manifest import read_manifest
from fedgpt2.data.sources import corpus_for
from fedgpt2.protocol.deal import Range
from tests.model.tokenizer.tokenizer_files import ALPHABETS

from .federation import free_port
from .followed import hotkey_of

SIZE = 70_000
ROUNDS = 4


def write_text(path):
    """1 MB of words that are all as frequent, so that every part of the vocabulary is in use."""
    draw = random.Random(0)  # noqa: S311
    words = ["".join(draw.choices(ALPHABETS["cyrillic"], k=7)) for _ in range(27_000)]
    path.write_text("\n\n".join(" ".join(draw.choices(words, k=20)) for _ in range(3500)))
    return path


def first_sequences(run, source):
    """Those that a run deals to its miners first."""
    corpus = corpus_for(
        DataSource(source, cache=str(run.with_name("cache"))), read_manifest(run), open_any(run).tokenizer
    )
    return corpus.rows([Range(0, 0, 4 * ROUNDS)])


@pytest.mark.slow(ci=False)
def test_it_reaches_miners_and_followers_and_stays_with_the_run(federation):
    federation.source = str(write_text(federation.folder / "text.txt"))
    miner_port, follower_port = free_port(), free_port()
    leader, following, reverse = (hotkey_of(federation, name) for name in ("default", "follower", "reverse"))
    dialled = federation.miner()
    without_text = ["miner", "--wallet.name", "validator", "--wallet.hotkey", "reverse", "--device", "cpu"]
    without_text += ["--wallet.path", federation.wallets, "--run.threads", 1, "--gradient.precision", "fp32"]
    without_text += ["--run.dir", federation.folder / "reverse", "--validator", f"{leader}@127.0.0.1:{miner_port}"]
    sent_to = federation.start("reverse", without_text)
    own = ["validator", "--wallet.name", "validator", "--wallet.hotkey", "follower", *federation.common()]
    own += ["--run.dir", federation.folder / "copy", "--axons", dialled.port]
    follower = federation.start("follower", [*own, "--follow", f"{leader}@127.0.0.1:{follower_port}"])
    follower.wait_for("trying again")
    flags = ["--model.vocabulary", SIZE, "--data.share", "--round.min_miners", 2, "--codec.profile", "lan"]
    flags += ["--validator.host", "127.0.0.1", "--validator.port", miner_port]
    flags += ["--followers.host", "127.0.0.1", "--followers.port", follower_port, "--followers.hotkeys", following]
    federation.validator([dialled, reverse], *flags, rounds=ROUNDS).ended()
    follower.ended()

    rows, run = federation.rows(), federation.folder / "run"
    assert [[miner["status"] for miner in row["miners"]] for row in rows] == [["admitted"] * 2] * ROUNDS
    assert all(row["applied"] for row in rows)
    assert all(miner["weight"] > 0 for miner in rows[-1]["miners"])
    assert (bool(sent_to.lines("getting training data")), bool(dialled.lines("getting training data"))) == (True, False)
    assert first_sequences(run, federation.source).max() >= 1 << 16
    copied = federation.rows("copy")[-1]
    assert copied["model"] == rows[-1]["model"]
    assert copied["val_bits_per_byte"] == pytest.approx(rows[-1]["val_bits_per_byte"], rel=0.3)  # on other windows

    fedgpt2.backup(federation.folder / "copy", federation.folder / "backup")
    for folder in ("run", "copy"):
        shutil.rmtree(federation.folder / folder)
    federation.start("successor", [*own, "--run.dir", federation.folder / "backup", "--rounds", ROUNDS + 1]).ended()
    assert federation.rows("backup")[-1]["parent"] == rows[-1]["model"]
    out = fedgpt2.export(federation.folder / "backup", federation.folder / "out").path
    assert len(transformers.AutoTokenizer.from_pretrained(out)) == SIZE
    assert json.loads((out / "config.json").read_text())["vocab_size"] == SIZE
