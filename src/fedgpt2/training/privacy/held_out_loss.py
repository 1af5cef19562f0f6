"""The loss on a site's held-out rows, which only its owner sees. Blocking."""

import math
from collections import defaultdict
from collections.abc import Sequence

from fedgpt2.batch import mean_over_targets
from fedgpt2.data.packing.examples import Example, padded
from fedgpt2.model.loss import mean_loss
from fedgpt2.model.network import Network
from fedgpt2.model.output_head import Check
from fedgpt2.training.privacy.pass_sizes import GPU_TOKENS, padded_length
from fedgpt2.training.privacy.row_gradients import forgetting


def held_out_loss(model: Network, rows: Sequence[Example], precision: str, check: Check) -> float:
    """Return the loss of the `rows` in nats per token; NaN if there are none."""
    by_length = defaultdict(list)
    for row in rows:
        by_length[padded_length(len(row) - 1, model)].append(row)
    losses = []
    with forgetting(model):
        for length, members in by_length.items():
            batch = padded(members, length)
            value = mean_loss(model, batch, micro_batch=max(1, GPU_TOKENS // length), precision=precision, check=check)
            losses.append((value, batch.n_targets))
    return mean_over_targets(losses) if losses else math.nan
