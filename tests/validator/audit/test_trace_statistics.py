"""The size of an audit, and the share that it reads from matches that are drawn as the estimator assumes them."""

import math
from itertools import product
from statistics import fmean

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedgpt2.config import PRESETS
from fedgpt2.types import Hotkey
from fedgpt2.validator.audit.trace_statistics import COMPRESSED, EXACT, LOCAL, Audit, plan_audit, read_trace

MANNERS = {"exact": EXACT, "compressed": COMPRESSED, "local": LOCAL}
AUDIT = Audit(windows=32, spans=128, span=4, least=2.0)
LEAK = 0.08  # of the strength, which unused text has because it is from the same documents


def read(assigned, held_out, manner=EXACT, audit=AUDIT):
    return read_trace(Hotkey("a"), 0, audit, manner, assigned=assigned, held_out=held_out)


def matches(rng, share, strength, manner=EXACT):
    """Those of 128 assigned spans, of which about `share` were used, and of 96 held-out ones."""
    used = rng.normal(strength, math.hypot(1, manner.spread * strength), AUDIT.spans)
    unused = rng.normal(LEAK * strength if share else 0.0, 1, AUDIT.spans)
    return np.where(rng.random(AUDIT.spans) < share, used, unused), rng.normal(0, 1, 96)


@pytest.mark.slow
@pytest.mark.parametrize("manner", [EXACT, LOCAL], ids=["exact", "local"])
@pytest.mark.parametrize("strength", [3.0, 8.0])
@pytest.mark.parametrize("share", [0.25, 0.5, 0.75, 1.0])
def test_the_used_share_is_found_on_average(manner, strength, share):
    rng = np.random.default_rng(0)
    found = [read(*matches(rng, share, strength, manner), manner).share for _ in range(100)]
    assert fmean(found) == pytest.approx(share, abs=0.04)


@pytest.mark.parametrize("strength", [1.3, 3.0])
def test_the_stated_error_is_about_the_scatter_of_full_work(strength):
    rng, audit = np.random.default_rng(0), Audit(windows=128, spans=128, span=64, least=1.0)
    traces = [read(*matches(rng, 1.0, strength), audit=audit) for _ in range(300)]
    assert fmean(trace.error for trace in traces) == pytest.approx(np.std([trace.share for trace in traces]), rel=0.4)


def test_without_work_the_sigmas_are_standard_normal_and_the_share_is_none():
    rng = np.random.default_rng(0)
    traces = [read(*matches(rng, 0.0, 3.0)) for _ in range(400)]
    sigmas = np.array([trace.sigmas for trace in traces])
    assert (sigmas.mean(), sigmas.std()) == (pytest.approx(0, abs=0.15), pytest.approx(1, abs=0.15))
    assert fmean(trace.share for trace in traces) < 0.02


@given(st.integers(0, 99), st.integers(-60, 60), st.floats(-10, 10))
def test_neither_the_scale_of_the_matches_nor_what_all_text_shares_counts(seed, exponent, shift):
    assigned, held_out = matches(np.random.default_rng(seed), 0.5, 3.0)
    assert read((assigned + shift) * 2.0**exponent, (held_out + shift) * 2.0**exponent) == read(assigned, held_out)


def test_a_matrix_of_zeros_shows_no_trace():
    trace = read(np.zeros(8), np.zeros(24))
    assert trace.sigmas == 0.0
    assert trace.share <= 0.0


def test_many_spans_of_few_windows_are_less_certain():
    drawn = matches(np.random.default_rng(0), 1.0, 5.0)
    few, many = (read(*drawn, audit=Audit(windows, 128, 4, 2.0)).trials for windows in (2, 32))
    assert few < many / 10 <= AUDIT.spans / 10


@pytest.mark.slow
@pytest.mark.parametrize("preset", PRESETS)
def test_an_audit_fits_into_every_order(preset):
    shape = PRESETS[preset]
    sizes = product((1, 2, 3, 7, 48, 512, 1 << 16), (1, 2, 5, 16, shape.block_size), (0, 1, 100, 1 << 30))
    for (windows, seq_len, tokens), manner, doubt in product(sizes, MANNERS.values(), (False, True)):
        audit = plan_audit(shape, manner, windows, seq_len, doubt=doubt, tokens=tokens)
        assert 1 <= audit.windows <= min(windows, audit.spans)
        assert 1 <= audit.span <= seq_len
        assert 1 <= audit.spans <= audit.windows * (seq_len // audit.span)
        assert not tokens or audit.spans * audit.span <= max(tokens, audit.span)
        assert audit.held_out >= 2


@pytest.mark.slow
@pytest.mark.parametrize("preset", [name for name in PRESETS if name != "tiny"])
@pytest.mark.parametrize("manner", MANNERS)
@pytest.mark.parametrize("assigned", [1 << 16, 1 << 19, 1 << 22])
def test_the_audit_of_a_large_order_costs_at_most_a_twentieth_of_it_and_little_more_in_doubt(preset, manner, assigned):
    shape = PRESETS[preset]
    blocks, head = 12 * shape.n_layer * shape.n_embd**2, shape.vocab_size * shape.n_embd

    def cost(doubt):
        """Relative to the miner's: the blocks read whole windows, the head only the spans; no weight's gradient."""
        audit = plan_audit(shape, MANNERS[manner], assigned // shape.block_size, shape.block_size, doubt=doubt)
        work = audit.windows * shape.block_size * blocks + audit.spans * audit.span * head
        return 2 / 3 * work / (assigned * (blocks + head))

    assert cost(doubt=False) <= 0.05
    assert cost(doubt=False) <= cost(doubt=True) <= 0.055


def test_a_weaker_trace_gets_longer_spans():
    def span(preset, manner, windows):
        return plan_audit(PRESETS[preset], manner, windows, 128, doubt=True).span

    assert span("nano", EXACT, 48) < span("nano", EXACT, 2048)
    assert span("nano", EXACT, 48) < span("nano", LOCAL, 48)
    assert span("small", EXACT, 2048) < span("nano", EXACT, 2048)
