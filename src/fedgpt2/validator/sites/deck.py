"""Deal the sequences of all sites as one deck, in which those of each site are evenly spread. No I/O.

A site shuffles its own sequences anew for each epoch, so the deck only has to say how many of them a step takes.
"""

import heapq
from collections.abc import Sequence
from fractions import Fraction

from fedgpt2.config import ValidatorConfig
from fedgpt2.protocol.deal import Range, Ranges
from fedgpt2.validator.plan.schedule import step_windows


def batch_size(config: ValidatorConfig, seq_len: int, step: int, before: int, sizes: Sequence[int]) -> int:
    """Return the sequences of `step`, counted from 1, after `before` tokens; `sizes`: the sequences of each site.

    They are those of `train` on the pooled files, but at least one for each site. So a smaller rest at the end of the
    run goes into the step before it.
    """
    batch = min(step_windows(config, seq_len, step, before), sum(sizes))
    batch = max(batch, len(sizes))
    left = -((before - config.tokens) // seq_len)
    return left if config.tokens and 0 < left - batch < len(sizes) else batch


def shares(sizes: Sequence[int], dealt: Sequence[int], batch: int) -> list[int]:
    """Divide a `batch` of at least one sequence for each site among the sites, in proportion to their `sizes`.

    `dealt`: the sums of the earlier results. A site gets none only if its proportion of the batch is under one
    sequence. No site gets ahead of its proportion by a whole sequence, so all complete an epoch together (the quota
    method of Balinski and Young, "The Quota Method of Apportionment", 1975, here with Webster's priorities).
    """
    epoch = sum(sizes)
    total = sum(dealt) + batch
    quotas = [-(-total * size // epoch) for size in sizes]
    reached = [done + (batch * size >= epoch) for size, done in zip(sizes, dealt, strict=True)]

    def next_of(site: int) -> tuple[Fraction, int]:
        """Return after how many epochs a site's next sequence is due."""
        return Fraction(2 * reached[site] + 1, 2 * sizes[site]), site

    due = sorted(next_of(site) for site in range(len(sizes)) if reached[site] < quotas[site])
    for _ in range(total - sum(reached)):
        _, site = heapq.heappop(due)
        reached[site] += 1
        if reached[site] < quotas[site]:
            heapq.heappush(due, next_of(site))
    return [now - done for now, done in zip(reached, dealt, strict=True)]


def ranges_of(size: int, dealt: int, count: int) -> Ranges:
    """Return the `count` sequences after the first `dealt` of a site that has `size`; a range's buffer is its epoch."""
    end = dealt + count
    epochs = range(dealt // size, -(-end // size)) if count else ()
    return tuple(Range(epoch, max(0, dealt - epoch * size), min(size, end - epoch * size)) for epoch in epochs)
