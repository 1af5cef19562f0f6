"""The validator's part of a round with sites: it deals one batch, and waits for every share."""

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from fedgpt2.batch import mean_over_targets
from fedgpt2.config import Limits
from fedgpt2.errors import MinerFault, Reason
from fedgpt2.network.link.interface import OrderResult
from fedgpt2.protocol.deal import Range
from fedgpt2.protocol.messages import Receipt
from fedgpt2.protocol.round_record import Bytes, RoundRecord, SiteRecord
from fedgpt2.protocol.sites import SiteRequest, check_targets
from fedgpt2.run.ledger.ledger import Admission
from fedgpt2.run.ledger.site_groups import Group
from fedgpt2.types import Digest, Hotkey
from fedgpt2.validator.aggregation.interface import Terms
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.plan.schedule import server_rate
from fedgpt2.validator.ranking.table import no_evidence
from fedgpt2.validator.round_roles import Stated
from fedgpt2.validator.round_state import Aggregated, Decided, RoundState, Stepped, admitted_in
from fedgpt2.validator.sites.asking import Asker
from fedgpt2.validator.sites.deck import batch_size, ranges_of, shares
from fedgpt2.validator.sites.orders import Task, received_in
from fedgpt2.validator.sites.validation_loss import Validation
from fedgpt2.validator.step.admission import AdmissionResult, admit
from fedgpt2.validator.step.update import Step, prepare_step

_ANY_NORM = 1e30


@dataclass
class Sites:
    """The parts that the rounds of a group have beside the `RunContext`."""

    group: Group
    asker: Asker
    validation: Validation
    dealt: list[int]  # sequences that each site has trained on in this group
    initial_losses: Mapping[Hotkey, float] = dataclasses.field(default_factory=dict)  # see `SiteRecord`
    initial_loss: float | None = None  # of all sites before round 1, in the start that plays it


class LeadingSites:
    """The `Role` of the validator in one round with sites."""

    def __init__(self, ctx: RunContext, sites: Sites, number: int) -> None:
        self.now = RoundState(number, sites.asker.attempt)
        self.aggregate = ctx.training.aggregate.flat
        self.must_save = number == sites.group.after + 1  # a restart must find the group's length and settings
        self.stated: Stated | None = None
        self._ctx = ctx
        self._sites = sites
        self._results: dict[Hotkey, AdmissionResult] = {}
        self._shares = self._deal()

    def _deal(self) -> list[int]:
        """Return the sequences that each site gives to this round."""
        ctx = self._ctx
        sizes = [site.size.sequences for site in self._sites.group.sites]
        step = ctx.training.optimizer.steps + 1
        batch = batch_size(ctx.config, ctx.corpus.manifest.seq_len, step, ctx.workload.tokens, sizes)
        return shares(sizes, self._sites.dealt, batch)

    def _tasks(self) -> dict[Hotkey, Task]:
        tasks = {}
        for slot, site in enumerate(self._sites.group.sites):
            if sequences := ranges_of(site.size.sequences, self._sites.dealt[slot], self._shares[slot]):
                tasks[site.hotkey] = Task(slot, SiteRequest("gradient", site.size.fingerprint), sequences)
        return tasks

    async def collect(self) -> list[OrderResult]:
        """Return an admitted contribution from every site that has a share; any other is asked for again."""
        sites = self._sites
        self._results = await sites.asker.ask(self.now.number, self._tasks(), self._admitted)
        self.now.attempt = sites.asker.attempt
        received = [each.result for each in self._results.values()]
        sites.asker.book(self.now.clock)
        self.now.clock.mark_collected([each.traffic for each in received])
        return received

    async def admit(self, received: Sequence[OrderResult]) -> list[AdmissionResult]:
        """Store the digests of the contributions, which `collect` has checked."""
        now = self.now
        results = [self._results[each.issued.miner.hotkey] for each in received]
        gradients = admitted_in(results)
        admitted = [Admission(each.hotkey, each.issued.work_id, each.digest, each.issued.tokens) for each in gradients]
        await now.work("admit", self._ctx.directory.ledger.admit, now.number, now.attempt, admitted)
        return results

    def terms(self, results: Sequence[AdmissionResult]) -> Terms:
        """Return the mean, which tolerates no hostile contribution."""
        del results
        return Terms("mean", f=0)

    async def choose_step(self, aggregated: Aggregated) -> Decided:
        """Take the scheduled step; there is no text on which a loss gate could test it."""
        combined = await self.now.work("step", prepare_step, self._ctx.training, aggregated.combined)
        step = Step(applied=True, lr=server_rate(self._ctx.config, aggregated.position))
        if combined.reason:
            step = Step(applied=False, reason=combined.reason)
        return Decided(dataclasses.replace(aggregated, combined=combined), step)

    async def take_step(self, decided: Decided) -> Stepped:
        """Change the weights, and write the first part of the round's record."""
        sites = self._sites
        model = await self.now.work("step", self._step, decided.step)
        sites.dealt = [dealt + share for dealt, share in zip(sites.dealt, self._shares, strict=True)]
        return Stepped(decided, self._record(decided, model))

    async def conclude(self, decided: Decided, record: RoundRecord) -> RoundRecord:
        """Count the bytes of all orders since the last record, among them those for the validation losses."""
        asker = self._sites.asker
        miners = tuple(
            replace(each, bytes_down=asker.bytes_down.pop(each.hotkey, 0), bytes_up=asker.bytes_up.pop(each.hotkey, 0))
            for each in record.miners
        )
        return replace(record, miners=miners, bytes=Bytes.of(miners))

    def deliver(self, receipts: Sequence[Receipt]) -> None:
        """Send the receipts of the committed round to the sites, in the background."""
        self._ctx.directory.outbox.add(receipts)
        self._ctx.collector.deliver()

    def _admitted(self, result: OrderResult) -> AdmissionResult:
        """Check one contribution by itself, since two sites may have the same rows. Blocking. Raises PeerError."""
        ctx = self._ctx
        order = result.issued.order
        received_in(result)
        row = ctx.training.contributions.row(order.assignment.slot)
        (checked,) = admit([result], self._limits(), ctx.directory.buffers.lease, rows=lambda _index: row)
        if checked.gradient is None:
            raise checked.failure or MinerFault(Reason.BAD_MESSAGE, "it sent no gradient")
        gradient = dataclasses.replace(checked.gradient, targets=self._targets(result))
        return dataclasses.replace(checked, gradient=gradient)

    def _limits(self) -> Limits:
        return self._ctx.config.limits

    def _targets(self, result: OrderResult) -> int:
        """Return the weight of a contribution in the mean. Raises MinerFault."""
        targets = received_in(result).contribution.tokens
        check_targets(targets, result.issued.order.n_windows, self._sites.asker.seq_len(result.issued.miner.hotkey))
        return targets

    def _step(self, step: Step) -> Digest:
        training = self._ctx.training
        if step.applied:
            training.step(step.lr)
        return training.versions.digest()

    def _record(self, decided: Decided, model: Digest) -> RoundRecord:
        sites = self._sites
        step = decided.step
        combined = decided.aggregated.combined
        admitted = decided.aggregated.admitted
        targets = {each.hotkey: each.targets for each in admitted}
        miners = decided.miner_records()
        return RoundRecord(
            round=self.now.number,
            attempt=self.now.attempt,
            parent=Digest(admitted[0].issued.order.parent),
            model=model,
            applied=step.applied,
            reason=step.reason.value if step.reason else None,
            train_loss=mean_over_targets((miner.claimed_loss or 0.0, targets[miner.hotkey]) for miner in miners),
            initial_val_loss=sites.initial_loss if self.now.number == 1 else None,
            lr=step.lr,
            norm=combined.norm,
            rule=combined.by.rule,
            f=combined.by.f,
            tokens=sum(miner.tokens for miner in miners),
            seconds=self.now.clock.seconds(),
            bytes=Bytes.of(miners),
            miners=miners,
            sites=tuple(
                SiteRecord(
                    hotkey=site.hotkey,
                    sequences=site.size.sequences,
                    dealt=dealt,
                    targets=targets.get(site.hotkey, 0),
                    initial_val_loss=sites.initial_losses.get(site.hotkey),
                )
                for site, dealt in zip(sites.group.sites, sites.dealt, strict=True)
            ),
            evidence=no_evidence(self._ctx.config.ranking),
        )


class LeadingProtectedSites(LeadingSites):
    """The same in a protected run. The validator only names the step; each site chooses its own rows."""

    def _deal(self) -> list[int]:
        return [0] * len(self._sites.group.sites)

    def _tasks(self) -> dict[Hotkey, Task]:
        group = self._sites.group
        request = SiteRequest("gradient", schedule=group.schedule, confirmations=group.confirmations)
        step = (Range(0, self.now.number - 1, self.now.number),)
        return {site.hotkey: Task(slot, request, step) for slot, site in enumerate(group.sites)}

    def _limits(self) -> Limits:
        """The norm is that of the noise, which grows with the model."""
        return dataclasses.replace(self._ctx.config.limits, gradient_norm=_ANY_NORM)

    def _targets(self, result: OrderResult) -> int:
        """Each site sends a sum over its rows, divided by the same number, so the plain mean weighs all rows alike."""
        del result
        return 1

    def _record(self, decided: Decided, model: Digest) -> RoundRecord:
        record = super()._record(decided, model)
        miners = tuple(replace(miner, claimed_loss=None) for miner in record.miners)
        return replace(record, train_loss=None, miners=miners)
