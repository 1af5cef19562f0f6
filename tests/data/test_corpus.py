"""Corpus: the embedded text from settings to training windows."""

import math
from functools import partial

import numpy as np
import pytest

from fedgpt2.batch import Batch
from fedgpt2.config import Data
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.ngrams import BigramModel, unigram_model
from fedgpt2.data.page_source import Pool
from fedgpt2.data.slot_assignment import verify
from fedgpt2.data.sources import open_corpus
from fedgpt2.data.token_cache import page_windows
from fedgpt2.errors import Reason, Refused
from fedgpt2.model.tokenizer.gpt2 import EOT, VOCAB_SIZE
from fedgpt2.types import Digest

KEY = bytes(32)
ADMITTED = [Digest("ab" * 32), Digest("cd" * 32)]


def test_an_order_is_recomputed_by_another_process(corpus: Corpus):
    other = open_corpus(Data(source="sample"), seq_len=128, seed=1337)
    given = corpus.assign(round=7, slot=3, n=8)
    verify(other.manifest, given, 7, partial(other.tokens, Pool.ASSIGN))
    windows = other.batch(given).tokens
    assert windows.shape == (8, 129)
    assert windows.dtype == np.uint16
    assert np.array_equal(windows, corpus.batch(given).tokens)


@pytest.mark.parametrize(("seed", "is_read_again"), [(1, False), (2, True)])
def test_pages_are_taken_over_only_under_the_same_manifest(seed, is_read_again):
    former = open_corpus(Data(source="sample"), seq_len=128, seed=1)
    tokens = former.tokens(Pool.ASSIGN, 5)
    later = open_corpus(Data(source="sample"), seq_len=128, seed=seed)
    later.take_over(former.tokenised())
    assert np.array_equal(later.tokens(Pool.ASSIGN, 5), tokens)
    assert bool(later.cache.fetched) == is_read_again


@pytest.mark.slow
def test_every_slot_is_served_in_every_round(corpus: Corpus):
    for round in range(0, 24):
        assert all(corpus.assign(round, slot, 8).n_windows == 8 for slot in range(16))


def test_full_length_windows_serve_every_slot():
    small = open_corpus(Data(source="sample"), seq_len=1024, seed=1)
    sizes = [small.assign(round, slot, 8).n_windows for round in range(4) for slot in range(16)]
    assert min(sizes) >= 5


def test_the_setting_of_the_window_wins_over_the_models():
    corpus = open_corpus(Data(source="sample", seq_len=32), seq_len=128, seed=1)
    assert corpus.batch(corpus.assign(0, 0, 2)).tokens.shape == (2, 33)


def test_another_seed_deals_otherwise(corpus: Corpus):
    other = open_corpus(Data(source="sample"), seq_len=128, seed=1338)
    given = other.assign(0, 0, 8)
    with pytest.raises(Refused) as caught:
        verify(corpus.manifest, given, 0, partial(corpus.tokens, Pool.ASSIGN))
    assert caught.value.reason is Reason.WRONG_MANIFEST
    assert given.pages != corpus.assign(0, 0, 8).pages


@pytest.mark.slow
def test_pools_do_not_share_a_window(corpus: Corpus):
    def rows(pool: Pool) -> set[bytes]:
        pages = range(corpus.manifest.pools[pool])
        return {row.tobytes() for page in pages for row in page_windows(corpus.tokens(pool, page), 128)}

    found = [rows(pool) for pool in Pool]
    assert len(set.union(*found)) == sum(map(len, found))


def test_held_out_windows_are_those_of_the_picks(corpus: Corpus):
    picks = corpus.score_picks(KEY, 5, ADMITTED, 4)
    windows = corpus.score_batch(picks).tokens
    for pick, window in zip(picks, windows, strict=True):
        page = corpus.tokens(Pool.SCORE, pick.page)
        assert np.array_equal(page_windows(page, 128)[pick.window], window)
    assert corpus.report_batch(KEY, 16).tokens.shape == (16, 129)
    assert np.array_equal(corpus.report_batch(KEY, 4).tokens, corpus.report_batch(KEY, 16).tokens[:4])


def test_a_page_has_its_documents(corpus: Corpus, sample):
    tokens = corpus.tokens(Pool.ASSIGN, 11)
    assert tokens[0] == EOT
    assert np.count_nonzero(tokens == EOT) == 8


def test_the_unigram_loss_of_the_sample(corpus: Corpus):
    windows = corpus.report_batch(KEY, 200)
    loss, _ = corpus.simple_losses(windows)
    assert 6.6 < loss < 6.8
    windows.tokens[:, 0] = EOT  # the first token is not a target
    assert corpus.simple_losses(windows)[0] == loss


def page_of(*tokens):
    return Batch(np.array([tokens], np.uint16))


def test_the_unigram_model_is_add_one_smoothed_counting():
    model = unigram_model([page_of(5, 5, 7), page_of(5), page_of(EOT)], VOCAB_SIZE)
    assert np.exp(model).sum() == pytest.approx(1)
    total = 5 + VOCAB_SIZE
    assert model[[5, 0]] == pytest.approx([math.log(4 / total), math.log(1 / total)])


def test_counting_stops_where_a_corpus_is_large(corpus: Corpus, monkeypatch):
    read: list[int] = []

    def page(_pool, number: int) -> np.ndarray:
        read.append(number)
        return np.zeros(1_500_000, dtype=np.uint16)

    monkeypatch.setattr(corpus, "tokens", page)
    assert len(list(corpus.counted_pages())) == len(set(read)) == 3


def test_a_bigram_model_falls_back_on_unigrams_by_witten_and_bell():
    unigram = np.full(VOCAB_SIZE, -np.log(VOCAB_SIZE))
    model = BigramModel([page_of(1, 2, 1, 2, 1, 3), page_of(5, 1)], unigram)
    share = 1 / VOCAB_SIZE
    expected = {  # after 1 came 2 twice and 3 once: two different tokens in three places
        (1, 2): (2 + 2 * share) / 5,
        (1, 9): 2 * share / 5,
        (9, 1): share,  # nothing is known of what follows 9
    }
    for pair, likely in expected.items():
        assert model.loss(np.array([pair], np.uint16)) == pytest.approx(-np.log(likely))
