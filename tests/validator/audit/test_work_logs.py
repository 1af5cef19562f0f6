"""The parts of a log, and what a comparison of sketches shows."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedgpt2.config import PRESETS
from fedgpt2.protocol.work_log import MOST_PARTS, log_bytes
from fedgpt2.training import codec
from fedgpt2.validator.audit.drift import coverage
from fedgpt2.validator.audit.log_request import part_windows
from fedgpt2.validator.audit.sketch_similarity import cosine
from fedgpt2.validator.audit.work_logs import usual_chance


@given(windows=st.integers(1, 1 << 16), length=st.integers(1, 2048), steps=st.integers(1, 500), bits=st.integers(0, 30))
def test_every_order_has_parts_that_a_miner_accepts(windows, length, steps, bits):
    size = part_windows(windows, length, step=-(-windows // steps), answer_bytes=1 << bits)
    assert min(2, windows) <= -(-windows // size) <= MOST_PARTS


@given(windows=st.integers(64, 1 << 13), name=st.sampled_from(["fp32", "bf16", "int8", "int4"]))
def test_for_small_a_log_is_short_and_its_checks_are_cheap(windows, name):
    _, upload = codec.get(name, "gradient").size_bounds(PRESETS["small"].schema())
    size = part_windows(windows, 1024, step=windows, answer_bytes=upload)
    parts = -(-windows // size)
    assert log_bytes(parts) < 0.05 * upload
    assert usual_chance(parts) * 2 * size / windows <= 0.025


@pytest.mark.slow
@given(seed=st.integers(0, 1000), used=st.sampled_from([8, 16, 32]), drift=st.sampled_from([0.0, 1.0]))
def test_drift_lowers_the_cosine_but_not_the_coverage(seed, used, drift):
    rng = np.random.default_rng(seed)
    spans = rng.normal(size=(32, 1024))
    claimed = spans[:used].sum(0) + drift * used**0.5 * rng.normal(size=1024)
    assert cosine(claimed, spans.sum(0)) ** 2 == pytest.approx(used / 32 / (1 + drift), abs=0.1)
    assert coverage(claimed, spans) == pytest.approx(used / 32, abs=0.15)


def test_weights_with_small_gradients_count_as_much_as_the_others():
    true = np.random.default_rng(0).normal(size=1024) * np.repeat([1.0, 1e-6], 512)
    large_only = true * np.repeat([1.0, 0.0], 512)
    assert cosine(large_only, true) == pytest.approx(0.5)
    assert cosine(large_only, large_only) == pytest.approx(1.0)
    assert cosine(true, 0 * true) == coverage(true, np.zeros((2, 1024))) == 0.0
