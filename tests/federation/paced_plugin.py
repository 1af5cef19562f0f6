"""Gradients for tests of the planner: a true one at `$TOKENS_A_SECOND`, and noise at once."""

import os
import time

import numpy as np
from examples.plugin_gradient import gradient


def paced(weights, tokens, shape):
    end = time.monotonic() + tokens[:, 1:].size / float(os.environ["TOKENS_A_SECOND"])
    found = gradient(weights, tokens, shape)
    time.sleep(max(0.0, end - time.monotonic()))
    return found


def noise(weights, tokens, shape):
    draw = np.random.default_rng(int(tokens.sum()))
    return {name: 1e-3 * draw.standard_normal(value.shape, np.float32) for name, value in weights.items()}, 10.0
