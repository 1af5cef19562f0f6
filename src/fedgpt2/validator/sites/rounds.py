"""Run the rounds of a group of sites, one after another, until the run has a cause to end.

Steps and evaluations follow from the tokens that are trained, and never from the time. So however often anybody
restarts, a run with exact codecs ends with the same weights.
"""

import asyncio
import dataclasses
import math
import time
from contextlib import suppress
from dataclasses import dataclass, field

from msgspec.structs import replace

from fedgpt2.errors import SetupError
from fedgpt2.event_loop import Stop, Stopped, cancel_all, off_loop, until_stopped
from fedgpt2.model.hardware import trim_heap_if_due
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.ledger.site_groups import Cooling, read_site_losses, store_group
from fedgpt2.reporting.ledger.stop_losses import read_stop_losses, store_stop_loss
from fedgpt2.reporting.ledger.stored_end import EndCause, StoredEnd
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.types import Hotkey
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.ending import Recipients, end_run
from fedgpt2.validator.plan.schedule import Position, decays, is_over, stops_early
from fedgpt2.validator.round import judge_round, take_step, train_round
from fedgpt2.validator.run.notices import Watch, stalled_notice
from fedgpt2.validator.sites.asking import POLL_SECONDS
from fedgpt2.validator.sites.leading import LeadingProtectedSites, LeadingSites, Sites
from fedgpt2.validator.step.best import has_stalled
from fedgpt2.validator.training_loop import announce_start

__all__ = ["SiteRounds"]

_COOLING = 1.25  # a run without a length ends at this multiple of the tokens at which it has stalled


@dataclass
class SiteRounds:
    """The rounds of one start of a run. It implements `ending.LastRounds`."""

    ctx: RunContext
    sites: Sites
    observer: Observer
    last: RoundRecord | None  # the newest committed round
    is_over: bool = False
    is_cooling: bool = False  # whether the learning rate decays, before an early stop
    time_up: Stop = field(default_factory=Stop)
    gains: dict[Hotkey, tuple[float, float]] = field(default_factory=dict)  # at the end; see `News.own_losses`
    has_given_up: bool = False

    async def run(self, recipients: Recipients) -> bool:
        """Train, and do the duties of the end; return whether the run is finished. A signal waits for no site.

        If sites hold the run up for `--run.give_up_seconds`, it ends as after a signal, and raises SetupError.
        """
        giving_up = asyncio.create_task(self._stop_if_held_up())
        try:
            cause = await self._train()
            self.has_given_up = giving_up.done()
        finally:
            await cancel_all([giving_up])
        if cause is EndCause.SIGNAL:
            self.observer.announce("stopping: saving the last finished round, please wait")
        self.is_over = cause is EndCause.LENGTH
        is_finished = await end_run(self.ctx, cause, self, recipients, self.observer)
        if self.has_given_up and not is_finished:
            raise SetupError(
                f"no round has ended within --run.give_up_seconds {self.ctx.config.run.give_up_seconds:g}; "
                "repeat this command when all sites are back, or with more seconds"
            )
        return is_finished

    async def _stop_if_held_up(self) -> None:
        """Stop the run, and return, once it has taken a step and then none for `--run.give_up_seconds`."""
        limit = self.ctx.config.run.give_up_seconds or math.inf
        since = time.monotonic()
        done = self._done
        while time.monotonic() - since < limit:
            await asyncio.sleep(POLL_SECONDS)
            if not done or done != self._done:
                since = time.monotonic()
                done = self._done
        self.ctx.stop.set()

    async def _train(self) -> EndCause:
        ctx = self.ctx
        cause: EndCause | None = EndCause.SIGNAL
        with suppress(Stopped):
            await self._catch_up()
            await self._cool_if_due()
            cause = self._cause_to_end()
            announce_start(ctx, self._done, cause, self.observer)
        watch = Watch(ctx.config, self.observer)
        while cause is None:
            cause = await self._play(watch)
        return cause

    @property
    def _done(self) -> int:
        return self.last.round if self.last else 0

    async def _catch_up(self) -> None:
        """Have the first weights of a group evaluated, or those whose evaluation a signal has cut short."""
        ctx = self.ctx
        sites = self.sites
        ledger = ctx.directory.ledger
        tokens = self.last.progress if self.last else 0
        at = Position(self._done, ctx.workload.tokens - tokens, tokens)
        is_missing = (
            self.last and self.last.val_loss is None and at.round not in await off_loop(read_stop_losses, ledger)
        )
        is_first = at.round == sites.group.after or sites.validation.replaces_best
        if sites.validation.has_sites and (is_first or (is_missing and sites.validation.is_due(at))):
            self.observer.waiting("the sites are measuring their validation losses")
            evaluated = await until_stopped(ctx.stop, sites.validation.measure(at.round))
            sites.initial_loss = evaluated.loss
            if at.round:
                await off_loop(sites.validation.compete, at, evaluated)
                await off_loop(ctx.directory.save_last, ctx.training, ctx.config.checkpoint.keep, again=True)
                await off_loop(store_stop_loss, ledger, at.round, evaluated.loss)
                self.observer.evaluated_at_stop(at.round, evaluated.loss)
        elif sites.validation.replaces_best and ctx.training.best:  # nothing can be compared with them any more
            ctx.training.best.state = None
            await off_loop(ctx.directory.save_last, ctx.training, ctx.config.checkpoint.keep, again=True)
        sites.initial_losses = await off_loop(sites.validation.initial_losses)

    def _cause_to_end(self) -> EndCause | None:
        if is_over(self.ctx.config, Position(self._done, self.ctx.workload.tokens)):
            return EndCause.EARLY_STOP if self.is_cooling else EndCause.LENGTH
        return EndCause.EARLY_STOP if self._has_stalled() and not self.is_cooling else None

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
        ctx.config = dataclasses.replace(ctx.config, tokens=cooling.end)
        self.is_cooling = True

    def _has_stalled(self) -> bool:
        ctx = self.ctx
        best = ctx.training.best
        if not (best and stops_early(ctx.config) and best.evaluated_tokens == ctx.workload.tokens):
            return False
        return has_stalled(best.state, ctx.config.run.patience)

    async def _play(self, watch: Watch) -> EndCause | None:
        """Run one round; return the cause if the run must end now."""
        ctx = self.ctx
        leading = LeadingProtectedSites if self.sites.group.schedule else LeadingSites
        role = leading(ctx, self.sites, self._done + 1)
        try:
            decided = await until_stopped(ctx.stop, train_round(ctx, role))
        except Stopped:
            return EndCause.SIGNAL
        stepped = await take_step(ctx, role, decided)
        role.now.begin_judgement(overlap=False)
        self.last = await judge_round(ctx, role, stepped)
        watch.round_done(self.last)
        await off_loop(trim_heap_if_due, self.last.round)

        if role.is_cut_short:
            return EndCause.SIGNAL
        await self._cool_if_due()
        cause = self._cause_to_end()
        if cause is EndCause.EARLY_STOP and (best := ctx.training.best) and best.state and best.state.later:
            self.observer.announce(stalled_notice(best.state))
        if cause:
            return cause
        return EndCause.SIGNAL if ctx.stop.is_set() else None

    async def await_commit(self) -> None:
        """See `LastRounds`; each round is committed before the next begins."""

    async def close(self, end: StoredEnd) -> bool:
        """Settle which weights the run keeps, and what each site gains by them. There is no closing round."""
        del end
        ctx = self.ctx
        best = ctx.training.best
        kept = self._done
        if best and best.state:
            if best.state.is_tie and best.evaluated_tokens < ctx.workload.tokens:  # the weights that tied are gone
                best.state = replace(best.state, is_tie=False)
                await off_loop(ctx.directory.save_last, ctx.training, ctx.config.checkpoint.keep, again=True)
            kept = kept if best.state.is_tie else best.state.round
        before = await off_loop(self.sites.validation.initial_losses)
        after = await off_loop(read_site_losses, ctx.directory.ledger, kept) if kept else {}
        self.gains = {hotkey: (loss, after[hotkey]) for hotkey, loss in before.items() if hotkey in after}
        if kept and not after and self.sites.validation.has_sites:
            self.observer.announce(f"the weights after round {kept} are kept, though the sites have not evaluated them")
        return True
