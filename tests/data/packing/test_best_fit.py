"""The packing of lengths into rows, and the choice of the sequence length."""

import numpy as np
import pytest

from fedgpt2.data.packing.best_fit import best_fit, packed_length, sequence_lengths, shuffled_rows


def padding(lengths, seq_len):
    rows = [*shuffled_rows(np.minimum(lengths, seq_len + 1), seq_len + 1, seed=1)]
    return 1 - lengths.sum() / (len(rows) * (seq_len + 1))


def test_an_item_goes_into_the_fullest_row_that_takes_it_and_the_first_of_equal_ones():
    assert best_fit([5, 7, 7, 3, 4, 10], room=10) == [[0, 4], [1, 3], [2], [5]]


@pytest.mark.parametrize("seed", range(20))
def test_every_item_is_in_one_row_and_no_two_rows_could_be_one(seed):
    rng = np.random.default_rng(seed)
    room = int(rng.integers(2, 500))
    lengths = rng.integers(2, rng.integers(2, room + 1) + 1, rng.integers(1, 600))
    rows = [*shuffled_rows(lengths, room, seed)]
    filled = sorted(lengths[row].sum() for row in rows)
    assert sorted(item for row in rows for item in row) == [*range(len(lengths))]
    assert filled[-1] <= room
    assert len(rows) == 1 or filled[0] + filled[1] > room


def test_rows_mix_the_whole_of_a_large_sorted_data_set():
    lengths = np.repeat([10, 20], 20_000)
    rows = [*shuffled_rows(lengths, 257, seed=1)]
    assert sorted(item for row in rows for item in row) == [*range(len(lengths))]
    assert np.mean([min(row) < 20_000 <= max(row) for row in rows]) > 0.99
    assert rows[0] != next(shuffled_rows(lengths, 257, seed=2))


@pytest.mark.parametrize(("low", "high"), [(10, 30), (130, 250), (245, 255), (20, 900), (400, 600)])
def test_the_length_keeps_all_whole_with_little_padding(low, high):
    lengths = np.random.default_rng(0).integers(low, high, 1000)
    seq_len = packed_length(lengths, 0, usual=128, longest=8192)
    assert lengths.max() <= seq_len + 1
    assert padding(lengths, seq_len) < 0.08


@pytest.mark.parametrize(
    ("lengths", "least", "most"),
    [
        pytest.param([3000] * 100, 2999, 3008, id="long conversations exceed the usual length"),
        pytest.param([9000] * 100, 8192, 8192, id="but not the context"),
        pytest.param([100] * 999 + [8000], 7999, 8000, id="an outlier stays whole"),
        pytest.param([20] * 49 + [900], 899, 928, id="also in a small set"),
        pytest.param([40] * 999 + [500], 499, 640, id="a cheap outlier is kept"),
        pytest.param([20] * 49 + [60], 59, 64, id="also among fifty"),
        pytest.param([20] * 30_000, 1024, 1024, id="many short ones fill the usual length"),
    ],
)
def test_the_length_follows_the_data(lengths, least, most):
    assert least <= packed_length(np.array(lengths), 0, usual=1024, longest=8192) <= most


@pytest.mark.parametrize("times", [16, 64, 1000])
@pytest.mark.parametrize("rows", [8, 400, 100_000])
def test_a_very_long_conversation_does_not_change_the_length_of_the_others(rows, times):
    lengths = np.random.default_rng(0).integers(20, 60, rows)
    usual = packed_length(lengths, 0, usual=128, longest=8192)
    found = sequence_lengths(np.append(lengths, 40 * times), 0, usual=128, longest=8192)
    assert found == (usual, min(40 * times - 1, 8192))


@pytest.mark.parametrize(
    "lengths",
    [[], [700], [20] * 49 + [40], [20] * 300 + [900] * 100, [20] * 30_000 + [2000], [*range(10, 900)]],
    ids=["none", "one", "somewhat longer", "many long ones", "long beside long sequences", "evenly spread"],
)
def test_without_unusually_long_conversations_one_length_holds_all(lengths):
    given = np.array(lengths, np.int64), 0, 1024, 8192
    assert sequence_lengths(*given) == (packed_length(*given), 0)
