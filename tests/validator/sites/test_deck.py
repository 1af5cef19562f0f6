"""The deck that deals the sequences of all sites."""

from collections import Counter
from fractions import Fraction

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedgpt2.config import Optimizer, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.validator.sites.deck import batch_size, ranges_of, shares

SEQ_LEN = 16
SIZES = st.lists(st.integers(1, 12) | st.integers(1, 400) | st.integers(1, 10**12), min_size=1, max_size=8)
SMALL_SIZES = st.lists(st.integers(1, 4) | st.integers(1, 100), min_size=1, max_size=6)
SURPLUSES = st.lists(st.integers(0, 3) | st.integers(0, 60), min_size=1, max_size=30)  # of batches over the sites


def steps(sizes, batches):
    """Yield for each batch its shares, and the sequences that each site has given by then."""
    dealt = [0] * len(sizes)
    for batch in batches:
        counts = shares(sizes, dealt, batch)
        dealt = [before + count for before, count in zip(dealt, counts, strict=True)]
        yield counts, dealt


def positions(ranges):
    return [(epoch, place) for epoch, start, stop in ranges for place in range(start, stop)]


def config_with(batch, sequences=0):
    optimizer = Optimizer(batch=batch * SEQ_LEN, first_batch=batch * SEQ_LEN)
    return resolve(ValidatorConfig(optimizer=optimizer, tokens=sequences * SEQ_LEN))


@given(SIZES, SURPLUSES)
def test_shares_fill_the_batch_and_a_site_sits_out_only_with_less_than_a_sequence(sizes, surpluses):
    batches = [len(sizes) + surplus for surplus in surpluses]
    for batch, (counts, _) in zip(batches, steps(sizes, batches), strict=True):
        assert sum(counts) == batch
        for size, count in zip(sizes, counts, strict=True):
            assert count >= (1 if Fraction(batch * size, sum(sizes)) >= 1 else 0)


@given(SIZES, SURPLUSES)
def test_no_site_gets_a_whole_sequence_ahead_of_its_proportion(sizes, surpluses):
    for _, dealt in steps(sizes, [len(sizes) + surplus for surplus in surpluses]):
        for size, given_so_far in zip(sizes, dealt, strict=True):
            assert given_so_far - Fraction(sum(dealt) * size, sum(sizes)) < 1


@given(SMALL_SIZES, st.integers(1, 3), st.integers(1, 40))
def test_a_run_of_whole_epochs_uses_each_sequence_once_in_each(sizes, epochs, batch):
    config = config_with(batch, epochs * sum(sizes))
    dealt = [0] * len(sizes)
    used = [Counter() for _ in sizes]
    step = 0
    while sum(dealt) < epochs * sum(sizes):
        step += 1
        size_of_step = batch_size(config, SEQ_LEN, step, sum(dealt) * SEQ_LEN, sizes)
        assert len(sizes) <= size_of_step < max(batch, len(sizes)) + len(sizes)
        for site, count in enumerate(shares(sizes, dealt, size_of_step)):
            used[site].update(positions(ranges_of(sizes[site], dealt[site], count)))
            dealt[site] += count
    for size, counted in zip(sizes, used, strict=True):
        assert counted == Counter((epoch, place) for epoch in range(epochs) for place in range(size))


def test_the_sequences_of_a_small_site_are_spread_over_the_epoch():
    rounds = [number for number, (counts, _) in enumerate(steps([4, 196, 200], [8] * 50)) if counts[0]]
    assert [number * 4 // 50 for number in rounds] == [0, 1, 2, 3]  # one in each quarter


@given(st.integers(1, 20), st.integers(0, 100), st.integers(0, 50))
def test_ranges_go_on_where_the_last_ones_ended_and_none_is_empty(size, dealt, count):
    ranges = ranges_of(size, dealt, count)
    assert positions(ranges) == [divmod(number, size) for number in range(dealt, dealt + count)]
    assert all(each.start < each.stop for each in ranges)


@pytest.mark.parametrize(
    ("batch", "sizes", "expected"),
    [(6, [50, 50, 50], 6), (2, [50, 50, 50], 3), (20, [1, 2, 4], 7)],
    ids=["as scheduled", "one for each site", "at most an epoch"],
)
def test_the_batch_of_a_run_without_an_end(batch, sizes, expected):
    assert batch_size(config_with(batch), SEQ_LEN, 100, 10_000, sizes) == expected
