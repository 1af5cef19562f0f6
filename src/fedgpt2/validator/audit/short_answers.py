"""Find data whose work logs can be checked only at the very weights that the miner had.

The gradient of running text sums many different targets, and keeps its direction for some optimizer steps. That of
answers such as "yes" and "no" has a few directions, whose sizes and signs change with every step. At other weights,
honest work then looks like none (studies/work-logs.md).
"""

import numpy as np
from numpy.typing import NDArray

from fedgpt2.batch import Batch
from fedgpt2.data.dataset import DataSet

_DIFFERENT = 16  # fewest different targets of a varied sequence
_MIN_SHARE = 0.75  # of varied sequences; checks at other weights may overlook a quarter of plain text too


def varied_rows(batch: Batch) -> NDArray[np.bool_]:
    """Return for each sequence whether it is plain text or has at least 16 different target tokens, [n].

    Only then can an audit check it at other weights than the miner's.
    """
    if not batch.is_masked:
        return np.ones(len(batch), np.bool_)
    targets = np.sort(np.where(batch.loss_mask, batch.tokens[:, 1:].astype(np.int64), -1))
    varied: NDArray[np.bool_] = np.count_nonzero(np.diff(targets, prepend=-1), axis=1) >= _DIFFERENT
    return varied


def has_short_answers(data: DataSet) -> bool:
    """Whether over a quarter of a sample of the sequences have under 16 different targets.

    Always False for a data set that is not packed. Blocking.
    """
    return data.manifest.packed and bool(varied_rows(data.sample()).mean() < _MIN_SHARE)
