"""Whole runs in which a miner has no data flag and no hub, and the validator sends it the text."""

import json
from contextlib import contextmanager

import pytest

import fedgpt2
from fedgpt2.config import Wallet
from fedgpt2.errors import FedGPT2Error
from fedgpt2.protocol.identity.wallet import open_hotkey
from tests.data.writers import lines, save
from tests.federation.federation import free_port
from tests.model.chat.templates import CHATML
from tests.model.pretrained.folders import bare_model

pytestmark = pytest.mark.usefixtures("short_samples")


class Lines(fedgpt2.Observer):
    def __init__(self):
        self.lines = []

    def notice(self, line):
        self.lines.append(line)


class Pair:
    """A validator and a miner that share no folder."""

    def __init__(self, folder, text):
        self.folder, self.text, self.said = folder, text, Lines()
        self.model = {"preset": "1x1x8x16"}
        self.validator, self.hotkey = (
            open_hotkey(Wallet(name, "default", str(folder)), create=True, notice=str).ss58_address for name in "vm"
        )

    @contextmanager
    def miner(self, **settings):
        own = {"wallet": {"name": "m", "path": self.folder}, "run": {"dir": self.folder / "miner", "threads": 1}}
        with fedgpt2.start_miner(device="cpu", observer=self.said, **own, **settings) as running:
            yield running

    def train(self, axon, rounds, run="run", validator=(), **data):
        return fedgpt2.run_validator(
            device="cpu",
            rounds=rounds,
            axons=[axon],
            validator=dict(validator),
            wallet={"name": "v", "path": self.folder},
            model=self.model,
            codec={"profile": "loopback"},
            data={"source": self.text, "cache": self.folder / "cache-v", "windows": 2, "max_slots": 2, **data},
            run={"dir": self.folder / run, "threads": 1, "eval_windows": 2},
            ranking={"rule": "off"},
            observer=fedgpt2.Observer(),
        )


@pytest.fixture
def pair(tmp_path, words, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setenv("FEDGPT2_DATA__CACHE", str(tmp_path / "cache-m"))
    return Pair(tmp_path, f"text:{words}")


def models(run):
    return [record.model for record in run.records()]


@pytest.mark.slow(ci=False)
def test_both_ways_out_give_the_same_model_and_restarts_lose_nothing(pair):
    axon = {"port": 0, "validators": [pair.validator]}
    with pair.miner(axon=axon) as miner:
        with pytest.raises(FedGPT2Error, match=r"with --data\.source, or start the validator with --data\.share"):
            pair.train(miner.address, 2)
        pair.train(miner.address, 1, share=True)
    with pair.miner(axon=axon) as miner:
        shared = pair.train(miner.address, 2)  # the run keeps --data.share
    with pair.miner(axon=axon, data={"source": pair.text}) as miner:
        pair.train(miner.address, 1, "copied")
        assert models(pair.train(miner.address, 2, "copied")) == models(shared)
    assert len(models(shared)) == 2


@pytest.mark.slow
def test_a_miner_behind_a_router_gets_its_sequences_and_stores_none(pair, words):
    pair.text = pair.folder / "words.jsonl"
    pair.text.write_text("".join(json.dumps({"text": line}) + "\n" for line in words.read_text().split("\n\n")))
    port = free_port()
    with pair.miner(validator=f"{pair.validator}@127.0.0.1:{port}") as miner:
        listening = {"host": "127.0.0.1", "port": port}
        (record,) = pair.train(miner.address, 1, validator=listening, share=True, windows=10).records()
    assert [each.status for each in record.miners] == ["admitted"]
    assert json.loads((pair.folder / "run" / "manifest.json").read_text())["scheme"] == 4
    assert not list(pair.folder.glob("cache-m/text/received/*"))


def test_a_miner_that_names_no_validator_needs_a_text_and_is_told_what_to_name(pair):
    with pytest.raises(FedGPT2Error, match=r"--data\.source sample.* --axon\.validators"), pair.miner(axon={"port": 0}):
        pass


@pytest.mark.slow
def test_a_miner_gets_conversations_in_the_models_template_as_pages(pair, tmp_path):
    bare_model(tmp_path / "model")
    (tmp_path / "model" / "chat_template.jinja").write_text(CHATML)
    pair.text = str(
        save(tmp_path / "a.jsonl", lines({"question": f"Who is {i}?", "answer": "A goat."} for i in range(300)))
    )
    pair.model = {"init": tmp_path / "model"}
    with pair.miner(axon={"port": (port := free_port())}, data={"source": pair.text}):
        pair.train(port, 1, run="shared", share=True)
    (row,) = map(json.loads, (tmp_path / "shared" / "rounds.jsonl").read_text().splitlines())
    assert row["tokens"] > 0
