"""The host of sites that share their noise: it names the members, passes their keys on, and can read only the sum."""

import asyncio
import dataclasses
from collections.abc import Collection, Sequence

from msgspec.structs import replace

from fedgpt2.errors import SetupError
from fedgpt2.network.link.interface import OrderResult
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.protocol.sites import Confirmation, SiteRequest
from fedgpt2.reporting.observe.miner_names import Names
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.run.settings import new_run_advice
from fedgpt2.training.privacy.masked_sum import mean_gradient, unmasked
from fedgpt2.training.privacy.masks import check_confirmation
from fedgpt2.training.privacy.row_gradients import second_factors
from fedgpt2.training.privacy.second_factors import write_second_factors
from fedgpt2.types import Digest, Hotkey
from fedgpt2.validator.admitted_gradient import AdmittedGradient
from fedgpt2.validator.round_state import Aggregated, Decided, admitted_in
from fedgpt2.validator.sites.asking import Asker
from fedgpt2.validator.sites.leader_role import LeadingProtectedSites
from fedgpt2.validator.sites.orders import Task, document_of
from fedgpt2.validator.step.update import Combined, SkipReason


async def confirmations(asker: Asker, agreement: str, observer: Observer, names: Names) -> tuple[Confirmation, ...]:
    """Return the signed key of each member, in the order of the terms, and say who has confirmed."""
    members = [Hotkey(each) for each in asker.terms.hotkeys]
    confirmed: set[Hotkey] = set()
    loop = asyncio.get_running_loop()

    def tell(hotkey: Hotkey) -> None:
        confirmed.add(hotkey)
        line = _confirmed_line(confirmed, members, names)
        observer.notice(line)
        for miner in asker.collector.miners if len(confirmed) < len(members) else ():
            asker.collector.tell(miner, line)

    def read(result: OrderResult) -> Confirmation:
        confirmation = document_of(result, Confirmation)
        check_confirmation(confirmation, result.issued.miner.hotkey, agreement)
        loop.call_soon_threadsafe(tell, result.issued.miner.hotkey)
        return confirmation

    tasks = {hotkey: Task(slot, SiteRequest("confirmation")) for slot, hotkey in enumerate(members)}
    return tuple((await asker.ask(1, tasks, read)).values())


def _confirmed_line(confirmed: Collection[Hotkey], members: Sequence[Hotkey], names: Names) -> str:
    if len(confirmed) == len(members):
        return f"all {len(members)} members have confirmed each other"
    done = ", ".join(sorted(map(names.name, confirmed)))
    return f"{len(confirmed)} of the {len(members)} members have confirmed the list: {done}"


class LeadingMaskedSites(LeadingProtectedSites):
    """The `Role` of that host in one round."""

    async def choose_step(self, aggregated: Aggregated) -> Decided:
        """Take the step of the answers' sum, in place of their mean, unless that cannot be right."""
        combined = await self.now.work(
            "aggregate", self._added_up, aggregated.combined, admitted_in(aggregated.results)
        )
        return await super().choose_step(dataclasses.replace(aggregated, combined=combined))

    def _added_up(self, combined: Combined, answers: Sequence[AdmittedGradient]) -> Combined:
        """Write the mean gradient to the aggregate. Blocking. Raises SetupError for the second wrong sum in a row."""
        ctx = self._ctx
        schedule = self._sites.group.schedule
        assert schedule, "a protected group has one"  # noqa: S101
        shape, out = ctx.config.model.shape, ctx.training.aggregate
        size = sum(out.views[name].numel() for name in second_factors(shape))
        total = unmasked(each.values.to_dense()[:size].cpu() for each in answers)
        mean = mean_gradient(total, schedule, self._sites.asker.terms, self.now.number)
        if mean is None:
            last = next(ctx.directory.ledger.newest(), None)
            if last and last.reason == SkipReason.WRONG_SUM:
                raise SetupError(
                    "for the second time, the sum of the sites' answers cannot be right, and nobody can tell whose "
                    f"is wrong; the run ends before they spend more; once that is found, {new_run_advice(ctx.config)}"
                )
            return Combined(combined.by, combined.history, SkipReason.WRONG_SUM)
        write_second_factors(mean, shape, out)
        return combined

    def _record(self, decided: Decided, model: Digest) -> RoundRecord:
        record = super()._record(decided, model)
        return replace(record, miners=tuple(replace(miner, norm=None) for miner in record.miners))  # that of a mask
