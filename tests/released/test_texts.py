"""Texts that f459135 read: its runs keep their tokens, and a new run has its manifest where it read them rightly."""

import tarfile

import pytest

from fedgpt2.data.manifest import Manifest
from fedgpt2.data.sources import check_source, corpus_for, open_corpus
from tests.support.platforms import TAR_FILTER

from .make_texts import ARCHIVE, SEED, SEQ_LEN, settings_of, tokens_digest

RIGHT = {"records": 2, "table": 2, "separated": 2, "groups": 1, "splits": 2, "notes": 1}  # name -> scheme
WRONG = {"book": 1, "story": 2, "prompts": 2, "joined": 2, "turns": 2, "titles": 2, "mixed": 2}


@pytest.fixture(scope="module")
def texts(tmp_path_factory):
    folder = tmp_path_factory.mktemp("released")
    with tarfile.open(ARCHIVE) as archive:
        archive.extractall(folder, **TAR_FILTER)  # noqa: S202  (our own archive)
    return folder / "texts"


def released(folder):
    """The settings of a text, and the manifest and the digest of all tokens that f459135 gave."""
    manifest = Manifest.from_bytes(folder.with_suffix(".manifest").read_bytes())
    return settings_of(folder, folder.parents[2] / "cache"), manifest, folder.with_suffix(".sha256").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("name", RIGHT)
def test_a_text_that_was_read_rightly_keeps_its_scheme_in_a_new_run(texts, name):
    config, manifest, digest = released(texts / "right" / name)
    corpus = open_corpus(config, SEQ_LEN, SEED)
    assert (corpus.manifest, tokens_digest(corpus), manifest.scheme) == (manifest, digest, RIGHT[name])


@pytest.mark.slow
@pytest.mark.parametrize("name", WRONG)
def test_a_run_that_began_with_a_misreading_keeps_it_and_a_new_one_has_scheme_3(texts, name):
    config, manifest, digest = released(texts / "wrong" / name)
    check_source(config)  # a miner starts
    for corpus in (open_corpus(config, SEQ_LEN, SEED, begun=manifest), corpus_for(config, manifest)):
        assert (corpus.manifest, tokens_digest(corpus), manifest.scheme) == (manifest, digest, WRONG[name])
    new = open_corpus(config, SEQ_LEN, SEED, whole=False)
    assert new.manifest.scheme == 3
    assert (
        tokens_digest(corpus_for(config, Manifest.from_bytes(new.manifest.to_bytes()))) == tokens_digest(new) != digest
    )
