"""Inner products in one pass."""

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from fedgpt2.validator.aggregation.gram import inner


def rows(n: int, d: int, seed: int = 0) -> list[torch.Tensor]:
    return list(torch.randn(n, d, generator=torch.Generator().manual_seed(seed)))


def near(one: object, other: object, lengths: float) -> bool:
    return bool(np.abs(np.asarray(one) - np.asarray(other)).max() <= 3e-6 * lengths)


@pytest.mark.slow
@given(st.integers(1, 8), st.integers(1, 300_000))
def test_products_are_right_to_a_few_millionths(n: int, d: int) -> None:
    made = rows(n, d, 1)
    exact = torch.stack(made).double().numpy()
    assert near(inner(made, n), exact @ exact.T, d)


@pytest.mark.slow
@given(st.integers(1, 200_000), st.integers(1, 4))
def test_a_few_rows_and_all_rows_give_the_same(d: int, first: int) -> None:
    made = rows(5, d)
    whole = inner(made, 5)
    assert near(inner(made, first), whole[:first], d)
    assert near(whole, whole.T, d)


@pytest.mark.parametrize("scale", [1e-15, 1e-22, 1e25])
def test_lengths_whose_square_fp32_cannot_hold(scale: float) -> None:
    xs, (g,) = [x * scale for x in rows(2, 100)], rows(1, 100, 9)
    assert inner([g, *xs], 1)[0, 1] == pytest.approx(float(g.double() @ xs[0].double()), rel=1e-5)


def test_a_row_that_is_not_finite_spoils_only_its_own_products() -> None:
    made = rows(4, 100)
    made[2][7] = torch.nan
    assert np.isfinite(inner(made, 1)[0]).tolist() == [True, True, False, True]
