"""Let a test compute in fp32 on every CPU. One that is faster in bf16 rounds its gradients and a frozen base."""

from unittest import mock

import pytest


def without_bf16():
    """Return a context in which the CPU of this process is faster in fp32."""
    return mock.patch("fedgpt2.model.device.precision._measure_precision", return_value="fp32")


@pytest.fixture
def in_fp32():
    """For tests that compare with a reference in fp32, more closely than bf16 allows."""
    with without_bf16():
        yield
