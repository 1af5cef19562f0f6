"""Hide how many tokens a site's rows have, by computing a secret amount of made-up rows beside them. No I/O.

The host chooses the vocabulary, so it can make one word cost a token or its whole row cost one for each byte. That
changes the work by at most the *reach* of the word's unit, which is the bytes of its texts. The decoys have a
uniform number of tokens, up to c times the reach. So the times with any two words differ in at most one of c cases, and
a guess of one among many words is right at most 1 + 1 / c times as often as by chance. Padding weakens that bound;
studies/privacy.md has the simulated rates. The decoys' targets, which each cost a pass through the output layer, cover
those of the units in the same way.

Decoys are real work, in the same passes as the rows. A pause would show by how fast the site answers other requests.
"""

import math
import random
from collections.abc import Iterable, Sequence
from statistics import fmean

import blake3
import numpy as np

from fedgpt2.data.packing.examples import Example
from fedgpt2.data.sites.terms import Bulk

_USUAL_COVER = 4  # c for a unit of the mean reach
_LEAST_COVER = 2  # and for the largest; with 4, the decoys would add a quarter to the work on short messages
# Rows are padded to a few lengths, so some totals of work would arise only with one word. A random number of decoys
# with a single token makes these totals arise with the others too.
_MOST_SHORT_DECOYS = 15
_SECONDS_PER_BYTE = 20e-6  # the known kinds of tokeniser take less than a tenth of this
_LONGEST_PAUSE = 10.0  # seconds


def pause_after_tokenising(rows: Iterable[Bulk]) -> float:
    """Return secret seconds that hide how long the tokeniser has taken for any one of the `rows`."""
    longest = max((row.whole for row in rows), default=0)
    return random.SystemRandom().uniform(0, min(_LONGEST_PAUSE, _SECONDS_PER_BYTE * longest))


def decoys(units: Sequence[Sequence[Bulk]], key: bytes, label: str, *, seq_len: int, vocab_size: int) -> list[Example]:
    """Return the decoys for one computation on some `units`.

    `key`: the site's secret. `label`: must be the same whenever these units are computed, or the mean of several times
    would show them. `seq_len`, `vocab_size`: the limits of the run's rows.
    """
    rows = [row for unit in units for row in unit]
    if not rows:
        return []
    most = _cover([sum(min(seq_len, row.whole) for row in unit) for unit in units])
    most_targets = _cover([sum(min(seq_len, row.learnt) for row in unit) for unit in units])
    draw = random.Random(blake3.blake3(f"decoys {label}".encode(), key=key).digest())  # noqa: S311  (no value leaves)
    left = round(draw.uniform(0, most))
    lengths = [1] * draw.randint(0, _MOST_SHORT_DECOYS)
    # Attention takes a time that grows with the square of a length, so short decoys would not cover a long row.
    longest = min(seq_len, max(row.whole for row in rows))
    while left > 0:
        lengths.append(min(left, draw.randint(1, longest)))
        left -= lengths[-1]
    made = []
    for length in lengths:
        targets = max(1, math.ceil(length * most_targets / most))
        tokens = np.array([draw.randrange(vocab_size) for _ in range(length + 1)], np.uint32)
        made.append(Example(tokens, np.arange(length + 1) > length - min(length, targets)))
    return made


def _cover(reaches: Sequence[int]) -> float:
    """Return the most that the decoys may have of what the units have these `reaches` of: tokens, or targets."""
    return max(_USUAL_COVER * fmean(reaches), _LEAST_COVER * max(reaches))
