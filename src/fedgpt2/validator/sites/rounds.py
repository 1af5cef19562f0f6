"""The rounds of a group of sites, one after another.

Steps and evaluations follow from the tokens that are trained, and never from the time. So however often anybody
restarts, a run with exact codecs ends with the same weights.
"""

import dataclasses
import math
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from fedgpt2.event_loop import Stopped, off_loop, until_stopped
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.protocol.sites import Done, SiteRequest
from fedgpt2.reporting.observe.miner_names import Names
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.run.ledger.site_groups import Cooling, read_site_losses, store_group
from fedgpt2.run.ledger.stop_losses import read_stop_losses, store_stop_loss
from fedgpt2.run.ledger.stored_end import EndCause, StoredEnd
from fedgpt2.types import Hotkey
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.leader_end import LeaderRecipients
from fedgpt2.validator.mode import Finish, Mode, PendingRound, Turn
from fedgpt2.validator.plan.schedule import Position, decays, is_over, stops_early
from fedgpt2.validator.round import JudgedRound, take_step, train_round
from fedgpt2.validator.round_state import RoundState
from fedgpt2.validator.sites.leader_role import LeadingProtectedSites, LeadingSites, Sites
from fedgpt2.validator.sites.news import SiteNewsroom
from fedgpt2.validator.sites.notices import gain_lines
from fedgpt2.validator.sites.orders import Task, document_of
from fedgpt2.validator.sites.seats import Seats
from fedgpt2.validator.sites.shared_noise import LeadingMaskedSites
from fedgpt2.validator.step.best_weights import has_stalled

_COOLING = 1.25  # a run without a length ends at this multiple of the tokens at which it has stalled


class SiteRounds(Mode):
    """The mode of a run with sites. A signal waits for no site."""

    waits_for_all = True

    def __init__(self, ctx: RunContext, observer: Observer, sites: Sites, seats: Seats) -> None:
        super().__init__(ctx, observer)
        self.sites = sites
        self.is_cooling = False  # whether the learning rate decays, before an early stop
        self.gains: dict[Hotkey, tuple[float, float]] = {}  # at the end; see `News.own_losses`
        self._seats = seats
        self._done = 0
        self._is_cut_short = False  # whether a signal has kept the sites from an evaluation that was due

    async def begin(self, done: int) -> EndCause | None:
        """See `Mode`."""
        self._done = done
        await self._catch_up(await off_loop(lambda: next(self.ctx.directory.ledger.newest(), None)))
        return await self._cause_to_end()

    async def next_round(self, turn: Turn) -> PendingRound:
        """See `Mode`."""
        ctx = self.ctx
        group = self.sites.group
        protected = LeadingMaskedSites if group.confirmations else LeadingProtectedSites
        leading = protected if group.schedule else LeadingSites
        role = leading(ctx, self.sites, turn.number)
        decided = await until_stopped(ctx.stop, train_round(ctx, role))
        self._done = turn.number
        return JudgedRound(ctx, role, await take_step(ctx, role, decided))

    async def evaluate(self, now: RoundState, record: RoundRecord, at: Position) -> RoundRecord:
        """Add the sites' validation losses if they are due; after a signal, the next start asks for them.

        Protected sites are only shown the last weights, so that each can measure its own loss.
        """
        ctx = self.ctx
        sites = self.sites
        validation = sites.validation
        evaluated = None
        try:
            if sites.group.schedule and is_over(ctx.config, at):
                tasks = {site.hotkey: Task(slot, SiteRequest("losses")) for slot, site in enumerate(sites.group.sites)}
                await until_stopped(ctx.stop, sites.asker.ask(at.round, tasks, partial(document_of, kind=Done)))
            elif validation.is_due(ctx.config, at):
                evaluated = await until_stopped(ctx.stop, validation.measure(at.round))
        except Stopped:
            self._is_cut_short = not sites.group.schedule
        sites.asker.book(now.clock)
        now.clock.mark("evaluate")
        if evaluated is None:
            return record
        await now.work("evaluate", validation.compete, at, evaluated)
        by_site = tuple(replace(site, val_loss=evaluated.by_site.get(site.hotkey)) for site in record.sites or ())
        return replace(record, val_loss=evaluated.loss, sites=by_site)

    async def review(self, cause: EndCause | None) -> EndCause | None:
        """Let the learning rate decay before an early stop."""
        self._seats.trained = self._seats.members  # so that a restart keeps their seats
        return EndCause.SIGNAL if self._is_cut_short else await self._cause_to_end()

    async def close(self, turn: Turn, end: StoredEnd, finish: Finish) -> None:
        """Settle which weights the run keeps, and what each site gains by them. There is no closing round."""
        ctx = self.ctx
        best = ctx.training.best
        kept = self._done
        if best and best.state:
            if best.state.is_tie and best.evaluated_tokens < ctx.workload.tokens:  # the weights that tied are gone
                best.end_tie()
                await off_loop(ctx.directory.save_last, ctx.training, ctx.config.checkpoint.keep, again=True)
            kept = kept if best.state.is_tie else best.state.round
        before = await off_loop(self.sites.validation.initial_losses)
        after = await off_loop(read_site_losses, ctx.directory.ledger, kept) if kept else {}
        self.gains = {hotkey: (loss, after[hotkey]) for hotkey, loss in before.items() if hotkey in after}
        if kept and not after and self.sites.validation.has_sites:
            self.observer.announce(f"the weights after round {kept} are kept, though the sites have not evaluated them")

    async def _cause_to_end(self) -> EndCause | None:
        await self._cool_if_due()
        if is_over(self.ctx.config, Position(self._done, self.ctx.workload.tokens)):
            return EndCause.EARLY_STOP if self.is_cooling else EndCause.LENGTH
        return EndCause.EARLY_STOP if self._has_stalled() and not self.is_cooling else None

    async def _catch_up(self, last: RoundRecord | None) -> None:
        """Have the first weights of a group evaluated, or those whose evaluation a signal has cut short."""
        ctx = self.ctx
        sites = self.sites
        ledger = ctx.directory.ledger
        tokens = last.progress if last else 0
        at = Position(self._done, ctx.workload.tokens - tokens, tokens)
        is_missing = last and last.val_loss is None and at.round not in await off_loop(read_stop_losses, ledger)
        is_first = at.round == sites.group.after or sites.validation.replaces_best
        if sites.validation.has_sites and (is_first or (is_missing and sites.validation.is_due(ctx.config, at))):
            self.observer.waiting("the sites are measuring their validation losses")
            evaluated = await until_stopped(ctx.stop, sites.validation.measure(at.round))
            sites.initial_loss = evaluated.loss
            if at.round:
                await off_loop(sites.validation.compete, at, evaluated)
                await off_loop(ctx.directory.save_last, ctx.training, ctx.config.checkpoint.keep, again=True)
                await off_loop(store_stop_loss, ledger, at.round, evaluated.loss)
                self.observer.evaluated_at_stop(at.round, evaluated.loss)
        elif sites.validation.replaces_best and ctx.training.best:  # nothing can be compared with them any more
            ctx.training.best.forget()
            await off_loop(ctx.directory.save_last, ctx.training, ctx.config.checkpoint.keep, again=True)
        sites.initial_losses = await off_loop(sites.validation.initial_losses)

    async def _cool_if_due(self) -> None:
        """Give a run without a length an end once its validation loss has stalled, so that its rate decays.

        Sites keep no average of the weights, which would otherwise remove the noise of the high rate.
        """
        ctx = self.ctx
        group = self.sites.group
        patience = ctx.config.run.patience
        if decays(ctx.config) or ctx.config.rounds or ctx.config.tokens or ctx.config.optimizer.min_lr_factor == 1:
            return
        cooling = group.cooling
        if not (cooling and cooling.after <= self._done and cooling.patience == patience):  # a kill may have undone it
            if not self._has_stalled():
                return
            cooling = Cooling(after=self._done, end=math.ceil(_COOLING * ctx.workload.tokens), patience=patience)
            await off_loop(store_group, ctx.directory.ledger, replace(group, cooling=cooling))
            self.observer.announce("the validation loss has stopped falling; the learning rate decays before the end")
        self.ctx = dataclasses.replace(ctx, config=dataclasses.replace(ctx.config, tokens=cooling.end))
        self.is_cooling = True

    def _has_stalled(self) -> bool:
        ctx = self.ctx
        best = ctx.training.best
        if not (best and stops_early(ctx.config) and best.evaluated_tokens == ctx.workload.tokens):
            return False
        return has_stalled(best.state, ctx.config.run.patience)


@dataclass
class SiteRecipients(LeaderRecipients):
    """Those who get the model of a run with sites. Each is told what it has gained by the weights that are kept."""

    newsroom: SiteNewsroom
    mode: SiteRounds
    names: Names

    async def deliver(self, *, is_finished: bool) -> None:
        """See `ending.Recipients`."""
        self.newsroom.gains = self.mode.gains
        for line in gain_lines(self.mode.gains, self.names):
            self.observer.announce(line)
        await super().deliver(is_finished=is_finished)
