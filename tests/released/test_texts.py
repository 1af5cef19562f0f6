"""Texts that f459135 read: a run on one goes on with today's reading, and validates only on what it never trained."""

import tarfile
from contextlib import closing

import pytest

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.flags import replace_values
from fedgpt2.data.manifest import Manifest, write_manifest
from fedgpt2.data.sources import corpus_for, open_corpus
from fedgpt2.run.migration.in_place import upgrade
from fedgpt2.run.settings import resolve_for_run
from fedgpt2.validator.migrated_accounts import RANKING_CONVERSION
from fedgpt2.validator.startup import open_text
from tests.support.platforms import TAR_FILTER

from .archives import unpack
from .make_texts import ARCHIVE, SEED, SEQ_LEN, settings_of, tokens_digest

RIGHT = {"records": 2, "table": 2, "separated": 2, "groups": 1, "splits": 2, "notes": 1}  # name -> scheme
# name -> whether today's rules can hold out the same; `text:` still cuts a book into pieces
WRONG = {"book": True, "story": True, "prompts": False, "joined": False, "turns": False, "titles": False}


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
def test_minimal_miners_get_the_same_manifest_of_a_text_that_was_read_rightly(texts, name):
    config, manifest, digest = released(texts / "right" / name)
    corpus = open_corpus(config, SEQ_LEN, SEED)
    assert (corpus.manifest, tokens_digest(corpus), manifest.scheme) == (manifest, digest, RIGHT[name])


@pytest.mark.slow
@pytest.mark.parametrize("name", WRONG)
def test_a_run_that_began_with_a_misreading_validates_only_on_the_same_held_out_data(texts, tmp_path, name):
    data, manifest, digest = released(texts / "wrong" / name)
    run = unpack("third", tmp_path)  # of the same release; it gets this text in place of the sample
    (run / "config.json").write_text((run / "config.json").read_text().replace('"sample"', f'"{name}"'))
    upgrade(run, print, RANKING_CONVERSION)
    write_manifest(run, manifest)
    values = {"data.source": data.source, "data.cache": data.cache, "run.dir": str(run), "run.seed": SEED}
    config = resolve_for_run(replace_values(ValidatorConfig(), values | {"model.preset": "1x1x2x16", "device": "cpu"}))
    if name in ("prompts", "turns"):  # the run has cut these conversations, which are longer than its sequences
        config = replace_values(config, {"data.seq_len": 256})

    with closing(open_text(config)) as corpus:
        assert corpus.manifest.shuffled
        assert (tokens_digest(corpus) == digest, len(corpus.validation(4)) > 0) == (WRONG[name], WRONG[name])
        peer = corpus_for(data, Manifest.from_bytes(corpus.manifest.to_bytes()))
        assert (peer.manifest, tokens_digest(peer)) == (corpus.manifest, tokens_digest(corpus))
