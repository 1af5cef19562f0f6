"""Running means of what miners sent: noise vanishes in them, a bias does not."""

import math

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgpt2.validator.aggregation.history import deviating, project, updated

KEY, D = b"k" * 32, 100_000
MINERS = [f"M{i}" for i in range(12)]
COMMON = torch.full((D,), 0.2)


def sent(number, scale=1.0):
    """Gradients of a round: what all have in common, and noise."""
    noise = torch.randn(len(MINERS), D, generator=torch.Generator().manual_seed(number))
    return list(COMMON + scale * noise)


def after(rounds, change=lambda number, rows: None, f=3, history=None):
    """The history after these rounds, and who was left out in each."""
    history, left_out = history or {}, []
    for number in rounds:
        rows = sent(number)
        change(number, rows)
        history = updated(history, MINERS, rows, [float(row.norm()) for row in rows], KEY)
        left_out.append(deviating(history, MINERS, f))
    return history, left_out


@settings(max_examples=20)
@given(st.integers(1, 200_000), st.integers(0, 2**32))
def test_a_projection_keeps_distances(d, seed):
    a, b = torch.randn(2, d, generator=torch.Generator().manual_seed(seed))
    projected = project([a, b], KEY)
    assert projected.shape == (2, 4096)
    distance = float((projected[0] - projected[1]).norm())
    assert distance == pytest.approx(float((a - b).norm()), rel=0.1)


def test_only_with_the_key_can_a_vector_be_hidden():
    units = torch.zeros(2, D)
    units[0, 0] = units[1, 4096] = 1.0  # both count in the first value
    signs = project(list(units), KEY)[:, 0]
    hidden = signs[0] * units[0] - signs[1] * units[1]
    assert not project([hidden], KEY).any()
    assert any(project([hidden], bytes([i]) * 32).any() for i in range(20))


@pytest.mark.slow
def test_noise_is_left_out_hardly_ever():
    _, left_out = after(range(60))
    assert sum(map(len, left_out)) <= 60 * len(MINERS) / 100


@pytest.mark.slow
def test_a_miner_with_less_text_has_more_noise_and_stays():
    def change(_number, rows):
        rows[0].sub_(COMMON).mul_(2).add_(COMMON)

    assert not any(0 in found for found in after(range(40), change)[1])


@pytest.mark.slow
def test_the_same_bias_every_round_is_found_and_forgiven_when_it_ends():
    bias = torch.randn(D, generator=torch.Generator().manual_seed(99))

    def change(_number, rows):
        for row in rows[:3]:
            row.add_(bias, alpha=0.7)

    history, left_out = after(range(20), change)
    assert left_out[0] == ()  # in one round it looks like noise
    assert left_out[-1] == (0, 1, 2)
    assert after(range(20, 60), history=history)[1][-1] == ()


@pytest.mark.slow
def test_who_missed_rounds_in_which_all_changed_is_not_left_out():
    first, second = 2 * torch.randn(2, D, generator=torch.Generator().manual_seed(98))

    def rows(number):
        return [row + math.cos(number / 8) * first + math.sin(number / 8) * second for row in sent(number)]

    history = {}
    for number in range(40):
        there = MINERS[: 11 if 20 <= number < 30 else 12]
        now = rows(number)[: len(there)]
        history = updated(history, there, now, [float(row.norm()) for row in now], KEY)
        assert 11 not in deviating(history, there, 3)


@pytest.mark.slow
def test_only_f_are_left_out_and_the_farthest_first():
    def change(_number, rows):
        for i, row in enumerate(rows[:4]):
            row[i::5] += 1.0 + i

    assert after(range(20), change, f=2)[1][-1] == (2, 3)
    assert after(range(20), change, f=0)[1][-1] == ()


@pytest.mark.slow
def test_who_sends_nothing_is_left_out_and_overflow_harms_nobody():
    def change(number, rows):
        rows[0].zero_()
        if number == 5:
            rows[1].mul_(3e37)

    history, left_out = after(range(20), change)
    assert left_out[-1] == (0,)
    assert all(torch.isfinite(values).all() for values in history.values())


@pytest.mark.slow
def test_a_history_is_never_changed_and_forgets_who_is_gone():
    first = updated({}, MINERS, sent(1), [1.0] * 12, KEY)
    kept = {name: values.clone() for name, values in first.items()}
    later = first
    for number in range(70):
        later = updated(later, MINERS[:6], sent(number)[:6], [1.0] * 6, KEY)
    assert all(torch.equal(first[name], kept[name]) for name in kept)
    assert set(later) == set(MINERS[:6])
    assert np.isfinite(float(later["M0"].norm()))


@pytest.mark.slow
@pytest.mark.parametrize(("centred", "found"), [(False, ()), (True, (0, 1, 2))])
def test_while_all_gradients_agree_only_a_centred_history_shows_a_bias(centred, found):
    history, bias = {}, 0.02 * torch.randn(D, generator=torch.Generator().manual_seed(99))
    for number in range(8):
        rows = sent(number, scale=0.02)
        rows[:3] = [row + bias for row in rows[:3]]
        history = updated(history, MINERS, rows, [float(row.norm()) for row in rows], KEY, centred=centred)
    assert deviating(history, MINERS, 3) == found


def test_a_verified_miner_may_deviate_a_little_more():
    def left_out(size, verified):
        history = {hotkey: torch.cat([torch.eye(1, 4096).roll(i)[0], torch.ones(2)]) for i, hotkey in enumerate(MINERS)}
        history[MINERS[0]][0] = size
        return deviating(history, MINERS, 3, [verified] * len(MINERS))

    assert [left_out(1.5, 0.0), left_out(1.5, 1.0), left_out(2.5, 1.0)] == [(0,), (), (0,)]


@pytest.mark.slow
def test_a_centred_history_leaves_no_noise_out_however_unequal():
    history = {}
    for number in range(20):
        rows = [COMMON + (row - COMMON) * (1 + i % 4) for i, row in enumerate(sent(number, scale=0.02))]
        history = updated(history, MINERS, rows, [float(row.norm()) for row in rows], KEY, centred=True)
        assert deviating(history, MINERS, 3) == ()
