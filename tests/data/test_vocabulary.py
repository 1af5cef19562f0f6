"""`--model.vocabulary`: the tokeniser is trained on a bounded sample of the text for training, once."""

from dataclasses import replace

import pytest

from fedgpt2.config import Data, Model
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.disk_cache import Store
from fedgpt2.data.embedded_corpus import SampleSource
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.page_source import Pool
from fedgpt2.data.sources import divide
from fedgpt2.errors import Refused, UsageError
from fedgpt2.run.tokenizer import trained_tokenizer, training_sample
from tests.model.tokenizer.tokenizer_files import paragraphs


@pytest.fixture
def source():
    """Its held-out text is in another script."""
    held_out = tuple(paragraphs("korean", 400))
    return SampleSource({Pool.ASSIGN: tuple(paragraphs("cyrillic", 160)), Pool.SCORE: held_out, Pool.REPORT: held_out})


@pytest.fixture
def store(tmp_path):
    return Store.open(str(tmp_path), 1.0)


def test_no_token_is_learnt_from_held_out_text(source, store):
    tokenizer = trained_tokenizer(source, 500, store)
    trained_on, held_out = source.texts[Pool.ASSIGN][0], source.texts[Pool.REPORT][0]
    assert len(tokenizer.encode(trained_on)) < len(trained_on.encode()) / 2
    assert len(tokenizer.encode(held_out)) == len(held_out.encode())


def test_the_sample_is_bounded_fixed_and_from_all_over_the_text(source):
    sample = list(training_sample(source, 10_000))
    assert sum(map(len, sample)) == 10_000
    assert 4000 < len("".join(training_sample(source, 10_000, most_bytes=5000)).encode()) <= 5000
    assert sample == list(training_sample(source, 10_000))
    assert max(map(source.texts[Pool.ASSIGN].index, sample[:-1])) > 80


def test_tokeniser_and_pages_come_from_the_cache_the_second_time(source, store, tmp_path):
    def opened(text):
        config = Data(cache=str(tmp_path), max_slots=2)
        corpus = divide(text, config, 16, seed=0, tokenizer=trained_tokenizer(text, 500, store))
        return corpus.manifest, corpus.tokens(Pool.ASSIGN, 3).tolist()

    unreadable = replace(source, texts={pool: (None,) * len(texts) for pool, texts in source.texts.items()})
    assert opened(source) == opened(unreadable)


def test_a_small_text_gives_fewer_tokens_and_says_so(source, store, caplog):
    size = trained_tokenizer(source, 20_000, store).size
    assert size < 20_000
    assert f"--model.vocabulary {size}" in caplog.text


def test_the_manifest_names_the_tokeniser(source, store, tmp_path):
    tokenizer = trained_tokenizer(source, 500, store)
    manifest = divide(
        source, Data(cache=str(tmp_path), max_slots=2), 16, seed=0, tokenizer=tokenizer, shuffled=False
    ).manifest
    assert (manifest.scheme, manifest.tokenizer) == (3, tokenizer.name)
    assert Manifest.from_bytes(manifest.to_bytes()) == manifest
    for other in (None, trained_tokenizer(source, 400, store)):
        with pytest.raises(Refused, match="tokenizer"):
            Corpus(source, manifest, other)


@pytest.mark.parametrize(
    ("model", "trained", "rows"),
    [
        (Model("tiny"), 0, 50257),
        (Model("tiny", vocabulary=70_000), 70_000, 70_000),
        (Model("2x2x16x64x512"), 512, 512),
        (Model("2x2x16x64x50304"), 0, 50304),
        (Model("2x2x16x64x512", init="folder"), 0, 512),
    ],
)
def test_which_settings_train_a_vocabulary(model, trained, rows):
    assert (model.trained_vocabulary, model.shape.vocab_size) == (trained, rows)


@pytest.mark.parametrize("model", [Model(vocabulary=256), Model(init="folder", vocabulary=512)])
def test_a_vocabulary_needs_all_bytes_and_random_weights(model):
    with pytest.raises(UsageError, match=r"--model\.vocabulary"):
        _ = model.trained_vocabulary
