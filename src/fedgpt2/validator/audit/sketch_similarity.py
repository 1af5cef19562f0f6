"""Compare a miner's sketch with the validator's own.

A gradient is a sum of nearly orthogonal terms, one for each token. So with a share s of the tokens, its cosine with
the true one is about sqrt(s). A miner whose weights have moved has a lower cosine too.

Letters: k values of a sketch, m sketches.
"""

import numpy as np
from numpy.typing import NDArray

from fedgpt2.protocol.work_log import SECTIONS

Float64 = NDArray[np.float64]

_TINY = 1e-150


def cosine(claimed: Float64, true: Float64) -> float:
    """Return the cosine of a `claimed` and a `true` sketch [k], after scaling each of their sections to the norm 1.

    A sketch is a random projection of a gradient, in sections of equal length. Sections in which `true` has only zeros
    are ignored.
    """
    ours = true * section_scales(true)
    theirs = claimed * section_scales(claimed)
    return float(theirs @ ours / max(float(ours @ ours), _TINY))


def most_typical(sketches: Float64, weights: Float64) -> int:
    """Return the index of the row of `sketches` [m, k] that has the largest cosine with `weights @ sketches`."""
    lengths = np.linalg.norm(sketches, axis=1).clip(min=_TINY)
    return int(np.argmax(sketches @ (weights @ sketches) / lengths))


def without(sketches: Float64, others: Float64) -> Float64:
    """Return `sketches` [m, k], each less its least-squares projection on the rows of `others`.

    For the fit, the values are scaled so that each section of the last row of `sketches` has the norm 1.
    """
    units = section_scales(sketches[-1])
    coefficients, *_ = np.linalg.lstsq((others * units).T, (sketches * units).T)
    rest: Float64 = (sketches - coefficients.T @ others) * (units > 0)
    return rest


def section_scales(sketch: Float64) -> Float64:
    """Return the factors [k] that scale each equal section of a `sketch` [k] to the norm 1; 0 for one of zeros."""
    sections = sketch.reshape(SECTIONS, -1)
    norms = np.linalg.norm(sections, axis=1)
    factors: Float64 = np.divide(1.0, norms, out=np.zeros_like(norms), where=norms > _TINY)
    return factors.repeat(sections.shape[1])
