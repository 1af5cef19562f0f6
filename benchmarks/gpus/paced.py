"""Replace gradients by pauses and let their audits pass, for the benchmarks that project the times of a GPU."""

from collections.abc import Callable, Sequence
from typing import Any
from unittest import mock

import numpy as np
import torch

from fedgpt2.batch import Batch
from fedgpt2.protocol.round_record import Check
from fedgpt2.protocol.work_log import BUCKETS, SECTIONS
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.strategy import Result
from fedgpt2.validator.audit import trace_statistics, traces

_TRACE = 5.0  # of honest work, in standard deviations


def replace_gradients(paced: Callable[..., Result]) -> None:
    """Call `paced` in place of `Exact`. Work logs have their real length, but hold zeros and take no time."""

    def sketched(
        exact: Exact, model: object, pieces: Sequence[Batch], _sketcher: object, **more: object
    ) -> tuple[Result, torch.Tensor]:
        return paced(exact, model, Batch.join(pieces), **more), torch.zeros(len(pieces), SECTIONS * BUCKETS)

    Exact.__call__ = paced  # type: ignore[method-assign]
    Exact.sketched = sketched  # type: ignore[method-assign,assignment]


def pass_audits() -> None:
    """Replace what audits have computed by the results of honest work; idle miners are audited less often."""
    read = trace_statistics.read_trace
    rng = np.random.default_rng(0)

    def honest(*args: Any, assigned: Any, held_out: Any) -> object:  # noqa: ANN401
        return read(*args, assigned=rng.normal(_TRACE, size=len(assigned)), held_out=rng.normal(size=len(held_out)))

    traces.read_trace = trace_statistics.read_trace = honest  # type: ignore[attr-defined,assignment]
    passed = {"cosine": 1.0, "coverage": 1.0, "alignment": 1.0}
    mock.patch("fedgpt2.validator.audit.work_logs.Check", lambda **found: Check(**found | passed)).start()
