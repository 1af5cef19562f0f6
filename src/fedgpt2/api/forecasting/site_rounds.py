"""Estimate the rounds of a run with sites, for `fedgpt2 plan`.

Each round is one gradient. A site's share of it follows the size of its data, and not its speed, so the round lasts
as long as its slowest site takes to compute, upload and download.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.conditions import is_protected
from fedgpt2.validator.plan.forecast import Machine, Run, gap
from fedgpt2.validator.plan.run_sizes import body_bytes
from fedgpt2.validator.sites.deck import batch_size
from fedgpt2.validator.sites.validation_loss import WORK_SHARE

_GROWTH = 200  # rounds are counted together while they add at most this part to the tokens


class PlannedSite(NamedTuple):
    """A site's machine, and its share of all data, from 0 to 1."""

    machine: Machine
    share: float


@dataclass(frozen=True)
class SiteRounds:
    """The rounds of a run with sites."""

    config: ValidatorConfig  # resolved
    run: Run
    step_seconds: float  # of the validator's optimizer
    batches: tuple[tuple[int, int], ...]  # the tokens of a round, and how many rounds have so many

    @classmethod
    def of(cls, config: ValidatorConfig, run: Run, step_seconds: float) -> "SiteRounds":
        """Count the rounds in which the sites of a resolved run train on the tokens of `run`."""
        config = replace(config, tokens=run.tokens)
        if is_protected(config):
            return cls(config, run, step_seconds, ((run.tokens // config.rounds, config.rounds),))
        sizes = [run.tokens] * config.data.sites  # large enough to limit no batch
        batches = []
        done = 0
        trained = 0
        while trained < run.tokens:
            tokens = run.seq_len * batch_size(config, run.seq_len, done + 1, trained, sizes)
            count = max(1, min(trained // _GROWTH, run.tokens - trained) // tokens)
            batches.append((tokens, count))
            done += count
            trained += count * tokens
        return cls(config, run, step_seconds, tuple(batches))

    @property
    def count(self) -> int:
        """The number of rounds."""
        return sum(count for _, count in self.batches)

    def seconds(self, sites: Sequence[PlannedSite]) -> float:
        """Return the time of all rounds and evaluations of these `sites`."""
        return sum(count * self._period(tokens, sites) for tokens, count in self.batches)

    def handing_seconds(self, sites: Sequence[PlannedSite]) -> float:
        """Return the time in which the `sites` get the first weights, and in the end the model."""
        shape = self.config.model.shape
        size = body_bytes(shape, self.config.codec.state, "state") + 4 * shape.spec().parameters
        return size * max(site.machine.down for site in sites)

    def _period(self, tokens: int, sites: Sequence[PlannedSite]) -> float:
        run = self.run
        work = (1 + WORK_SHARE) * tokens
        return self.step_seconds + max(
            share * work / machine.speed + gap(run, machine, run.weights_bytes, run.gradient_bytes)
            for machine, share in sites
        )
