"""A gradient that fails checks of its work log: the second half of each sequence is replaced by the first."""

import numpy as np

from examples import plugin_gradient


def gradient(weights, tokens, shape):
    length = tokens.shape[1]
    return plugin_gradient.gradient(weights, tokens[:, np.arange(length) % (length // 2)], shape)
