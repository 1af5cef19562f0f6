"""Let a miner's gradients be a pause, for the benchmarks that project the times of a GPU."""

from collections.abc import Callable, Sequence

import torch

from fedgpt2.batch import Batch
from fedgpt2.gradient.strategy import Exact, Result
from fedgpt2.protocol.work_log import BUCKETS, SECTIONS


def replace_gradients(paced: Callable[..., Result]) -> None:
    """Call `paced` in place of `Exact`. Work logs have their real length, but hold zeros and take no time."""

    def sketched(
        exact: Exact, model: object, pieces: Sequence[Batch], _sketcher: object, **more: object
    ) -> tuple[Result, torch.Tensor]:
        return paced(exact, model, Batch.join(pieces), **more), torch.zeros(len(pieces), SECTIONS * BUCKETS)

    Exact.__call__ = paced  # type: ignore[method-assign]
    Exact.sketched = sketched  # type: ignore[method-assign,assignment]
