"""Passes of fixed shapes have each target once, with exactly its own document before it."""

from itertools import pairwise

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from fedgpt2.batch import Batch
from fedgpt2.model.packing import SPARE_ROWS, Census, Layout, eager_passes
from tests.support.packed_conversations import conversations, packed

SEQ_LEN = 100
ROWS = st.lists(st.lists(st.tuples(st.integers(1, 14), st.integers(0, 6)), max_size=5), min_size=1, max_size=30)


def layout_for(batch, most):
    return Layout.fitting(Census().add(batch), batch.seq_len, most, is_masked=batch.is_masked)


def predictions(pack):
    """Return what each target of a pass is predicted from, as attention would read it, with the target at the end."""
    tokens, positions, queries, keys, key_tokens = pack.parts
    assert queries[-1] == pack.shape.tokens
    seen = {}
    for (first, end), (first_key, end_key) in zip(pairwise(queries), pairwise(keys), strict=True):
        path = key_tokens[first_key:end_key]
        assert len(path) <= pack.shape.longest
        assert positions[path].tolist() == list(range(len(path)))
        seen |= {token: tokens[path[: len(path) - (end - 1 - token)]].tolist() for token in range(first, end)}
    return [[*seen[place], target] for place, target in zip(pack.places, pack.targets, strict=True)]


@given(ROWS, ROWS, st.sampled_from([2, 257]), st.integers(1, 4000))
def test_each_target_follows_its_own_document(usual, rows, vocabulary, most):
    """With a vocabulary of 2, all tokens are equal, and so are all beginnings."""
    layout = layout_for(packed(usual, SEQ_LEN, vocabulary), most)
    batch = packed(rows, SEQ_LEN, vocabulary + len(rows) % 2)
    packs = list(layout.packs(batch))
    wanted = [tokens[: end + 1].tolist() for tokens, learnt in conversations(batch) for end in np.flatnonzero(learnt)]
    assert sorted(each for pack in packs for each in predictions(pack)) == sorted(wanted)
    assert {pack.shape for pack in packs} <= set(layout.shapes)
    assert len(layout.shapes) <= 8
    assert layout.shapes[-1].tokens <= max(most, SEQ_LEN)


@given(ROWS, st.sampled_from([2, 3, 257]), st.integers(1, 4), st.integers(0, 400))
def test_eager_passes_keep_the_order_of_the_targets_and_their_masks_show_what_the_offsets_do(
    rows, vocabulary, size, most
):
    batch = packed(rows, SEQ_LEN, vocabulary)
    first = 0
    for count, pack in eager_passes(batch, size, most, 512, on_cuda=False):
        own = conversations(batch[first : first + count])
        first += count
        if pack is None:
            assert count <= size
            continue
        assert pack.shape.tokens <= min(most, size * SEQ_LEN)
        wanted = [tokens[: end + 1].tolist() for tokens, learnt in own for end in np.flatnonzero(learnt)]
        assert predictions(pack) == wanted
        tokens, ends = pack.parts[0], pack.ends
        masked = [tokens[: place + 1][ends[: place + 1] > place].tolist() for place in pack.places]
        assert masked == [each[:-1] for each in wanted]
    assert first == len(batch)


def test_text_of_any_number_of_sequences_has_little_padding():
    text = Batch(np.ones((70, 1025), np.uint16))
    layout = layout_for(text, 32 * 1024)
    for count in range(1, len(text)):
        sizes = [pack.shape.tokens for pack in layout.packs(text[:count])]
        assert count * 1024 <= sum(sizes) <= 1.15 * count * 1024
        assert len(sizes) <= 5


def test_a_common_beginning_stands_once():
    batch = packed([[(90, 5)]] * 40, SEQ_LEN)
    batch.tokens[:, :85] = batch.tokens[0, :85]
    (pack,) = layout_for(batch, batch.n_tokens).packs(batch)
    assert pack.shape.tokens < batch.n_tokens / 5


def test_spare_keys_are_spread_evenly_over_the_places_after_the_tokens():
    batch = packed([[(90, 5)]] * 40, SEQ_LEN)
    batch.tokens[:, :85] = batch.tokens[0, :85]
    (pack,) = layout_for(batch, batch.n_tokens).packs(batch)
    *_, keys, key_tokens = pack.parts
    counts = np.bincount(key_tokens[keys[-1] :] - pack.shape.tokens)
    assert len(counts) == SPARE_ROWS
    assert counts.max() - counts.min() <= 1
