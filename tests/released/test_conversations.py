"""Conversations as 38efb05 read them, in data scheme 3: its runs keep their pages."""

import json
import tarfile
from pathlib import Path

import pytest

import fedgpt2
from fedgpt2.data.manifest import Manifest, read_manifest
from fedgpt2.data.sources import corpus_for, open_corpus
from tests.support.platforms import TAR_FILTER

from .make_conversations import ARCHIVE, DATA, TEMPLATES
from .make_texts import SEED, SEQ_LEN, tokens_digest


@pytest.fixture(autouse=True)
def unpacked(tmp_path, monkeypatch):
    with tarfile.open(ARCHIVE) as archive:
        archive.extractall(tmp_path, **TAR_FILTER)  # noqa: S202  (our own archive)
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("name", TEMPLATES)
def test_a_resumed_run_its_peers_and_a_run_without_masks_have_the_same_pages(name):
    manifest = Manifest.from_bytes(Path(f"{name}.manifest").read_bytes())
    resumed = open_corpus(DATA, SEQ_LEN, SEED, begun=manifest)
    without_masks = open_corpus(DATA, SEQ_LEN, SEED, template=TEMPLATES[name], whole=False)
    for corpus in (resumed, corpus_for(DATA, manifest), without_masks):
        assert corpus.manifest == manifest
        assert tokens_digest(corpus) == Path(f"{name}.sha256").read_text()


@pytest.mark.slow
def test_the_stored_run_goes_on():
    begun = read_manifest(Path("run"))
    model = {"preset": "1x1x8x16", "vocabulary": 300}
    fedgpt2.run_simulation(
        miners=2, rounds=3, model=model, data={"source": DATA.source, "cache": DATA.cache}, run={"dir": "run"}
    )
    assert read_manifest(Path("run")) == begun
    assert [json.loads(line)["round"] for line in Path("run/rounds.jsonl").read_text().splitlines()] == [1, 2, 3]
