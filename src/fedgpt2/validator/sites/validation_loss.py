"""Have the sites measure the validation loss at home, and let their sums decide on the best weights."""

import math
from collections.abc import Mapping
from dataclasses import dataclass

import msgspec

from fedgpt2.config import ValidatorConfig
from fedgpt2.event_loop import off_loop
from fedgpt2.network.link.interface import OrderResult
from fedgpt2.protocol.digests import blob_digest
from fedgpt2.protocol.sites import Losses, SiteRequest, check_targets
from fedgpt2.run.checkpoint_state import Best
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.ledger.site_groups import Group, read_site_losses, store_site_losses
from fedgpt2.types import Hotkey
from fedgpt2.validator.plan.schedule import Position, evaluation_tokens, is_over
from fedgpt2.validator.sites.asking import Asker
from fedgpt2.validator.sites.orders import Task, document_of
from fedgpt2.validator.step.best_weights import contest
from fedgpt2.validator.step.training_state import Buffers

WORK_SHARE = 0.05  # of the work of training


@dataclass(frozen=True)
class Evaluated:
    """The validation losses of some weights, in nats per token."""

    by_site: dict[Hotkey, float]
    parts: tuple[float, ...]  # the terms of `loss`
    sizes: tuple[float, ...]  # the share of each of them in the targets

    @property
    def loss(self) -> float:
        """The loss on the pooled data."""
        return sum(self.parts)


def held_out_counts(group: Group, wanted: int) -> dict[Hotkey, int]:
    """Divide about `wanted` validation sequences among the sites that hold some out; each measures at least one."""
    sizes = {site.hotkey: site.held_out for site in group.sites if site.held_out}
    share = min(1.0, wanted / max(1, sum(sizes.values())))
    return {hotkey: math.ceil(share * held_out) for hotkey, held_out in sizes.items()}


def pooled_losses(group: Group, answers: Mapping[Hotkey, Losses]) -> Evaluated:
    """Combine the sites' losses. Each weighs as much as in training, however many rows it has held out."""
    targets = {site.hotkey: site.size.targets for site in group.sites if site.hotkey in answers}
    parts: list[float] = []
    sizes: list[float] = []
    for hotkey, losses in answers.items():
        weight = targets[hotkey] / sum(targets.values()) / sum(losses.targets)  # of one held-out target
        parts += [weight * each for each in losses.sums]
        sizes += [weight * each for each in losses.targets]
    return Evaluated({hotkey: losses.mean for hotkey, losses in answers.items()}, tuple(parts), tuple(sizes))


def is_due(config: ValidatorConfig, group: Group, seq_len: int, at: Position) -> bool:
    """Whether the sites evaluate after the round `at`: after the last one, and else at a twentieth of their work.

    Evaluations are at most an epoch apart. `--run.eval_every` replaces that rule.
    """
    sequences = sum(held_out_counts(group, config.run.eval_windows).values())
    if not sequences:
        return False
    if is_over(config, at):
        return True
    if config.run.eval_every:
        return at.round % config.run.eval_every == 0
    every = min(group.sequences * seq_len, math.ceil(evaluation_tokens(config, sequences) / WORK_SHARE))
    return (at.after - group.tokens) // every > (at.before - group.tokens) // every


class Validation:
    """The evaluations of one group."""

    def __init__(
        self, asker: Asker, group: Group, *, buffers: Buffers, ledger: Ledger, seq_len: int, wanted: int
    ) -> None:
        """`seq_len`: of the run. `wanted`: about how many sequences all sites together measure."""
        self._buffers = buffers
        self._ledger = ledger
        self._seq_len = seq_len
        self._asker = asker
        self._group = group
        counts = held_out_counts(group, wanted)
        self._tasks = {
            site.hotkey: Task(slot, SiteRequest("losses", site.size.fingerprint, counts[site.hotkey]))
            for slot, site in enumerate(group.sites)
            if site.hotkey in counts
        }
        # losses can be compared only if they have the same digest
        self._digest = blob_digest(msgspec.json.encode([group.after, self._tasks]), b"")

    @property
    def has_sites(self) -> bool:
        """Whether any site holds rows out."""
        return bool(self._tasks)

    @property
    def replaces_best(self) -> bool:
        """Whether the run has best weights that were measured on other rows, and that the next evaluation replaces."""
        best = self._buffers.training.best
        return bool(best and best.state and best.state.windows != self._digest)

    def is_due(self, config: ValidatorConfig, at: Position) -> bool:
        """Whether the weights after the round `at` are evaluated, in a run with the length of `config`."""
        return is_due(config, self._group, self._seq_len, at)

    async def measure(self, number: int) -> Evaluated:
        """Ask for the losses of the present weights, which are those after round `number`. It may be cancelled."""
        answers = await self._asker.ask(number, self._tasks, self._losses)
        evaluated = pooled_losses(self._group, answers)
        await off_loop(store_site_losses, self._ledger, number, evaluated.by_site)
        return evaluated

    def compete(self, at: Position, evaluated: Evaluated) -> None:
        """Keep the present weights if they are the best, unless they have competed before. Blocking."""
        best = self._buffers.training.best
        if best is None:
            return
        earlier = None if self.replaces_best else best.state
        if earlier and best.evaluated_tokens == at.after:
            return
        now = Best(round=at.round, tokens=at.after, loss=evaluated.loss, windows=self._digest, parts=evaluated.parts)
        is_comparable = earlier and len(earlier.parts) == len(now.parts)
        best.keep(contest(earlier if is_comparable else None, now, evaluated.sizes))

    def initial_losses(self) -> dict[Hotkey, float]:
        """Return each site's loss when it joined, as far as that was measured. Blocking."""
        ledger = self._ledger
        found = {site.hotkey: read_site_losses(ledger, site.joined).get(site.hotkey) for site in self._group.sites}
        return {hotkey: loss for hotkey, loss in found.items() if loss is not None}

    def _losses(self, result: OrderResult) -> Losses:
        losses = document_of(result, Losses)
        sequences = self._tasks[result.issued.miner.hotkey].request.sequences
        check_targets(sum(losses.targets), sequences, self._asker.seq_len(result.issued.miner.hotkey))
        return losses
