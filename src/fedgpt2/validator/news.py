"""Tell the miners how the run goes and what they have earned, and when it ends or stops, send them the model."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress

import msgspec

from fedgpt2.errors import PeerError, RunDirectoryError, printable
from fedgpt2.event_loop import Stopped, off_loop, until_stopped
from fedgpt2.model.pretrained.extras import Papers
from fedgpt2.network.link.axon_client import AxonClient
from fedgpt2.network.link.blobs import Blob
from fedgpt2.protocol.messages import Envelope
from fedgpt2.protocol.news import NEWS_SECONDS, FinalModel, News, RunState
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.observe.among_friends import is_among_friends
from fedgpt2.reporting.observe.formatting import some_of
from fedgpt2.reporting.observe.lines import stall_line
from fedgpt2.reporting.observe.miner_concerns import concerns
from fedgpt2.reporting.observe.miner_names import Names
from fedgpt2.reporting.observe.view import RunView
from fedgpt2.run.invitations import read_invitations
from fedgpt2.types import Hotkey
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.final_model import RESEND, final_model, send_model
from fedgpt2.validator.plan.roster import DOWNLOADS
from fedgpt2.validator.ranking.rank import by_place
from fedgpt2.validator.ranking.table import Table, ranks

_POLL_SECONDS = 0.5  # between two looks for miners that have just connected
_LAST_SECONDS = 2.0  # for the last news, without a model
_RETURN_SECONDS = 10.0  # after a restart, for waiting miners to connect; they try every 4 seconds
_BASE_SECONDS = 60.0  # for miners to load the base model, without which they cannot write an adapter
_STOP_SECONDS = 600.0  # for sending the model after a stop, so that no miner can keep the program from ending

Readers = Callable[[], Mapping[Hotkey, AxonClient]]


class Newsroom:
    """Sends news every few seconds, also while the run stalls. A miner that misses one gets the next."""

    def __init__(
        self,
        ctx: RunContext,
        view: RunView,
        readers: Readers,
        bystanders: Readers = dict,
        *,
        guests: Collection[Hotkey] | None = None,
    ) -> None:
        """`view`: of the run, which has started; `readers` returns the connected miners that want news.

        `bystanders` returns those that cannot work for the run. They get only the last news.
        `guests`: those who expect the model; None: all that have joined by a link.
        """
        self._expected = guests
        self._bystanders = bystanders
        self._ctx = ctx
        self._readers = readers
        self._view = view
        self._returned_by = time.monotonic() + (_RETURN_SECONDS if view.round else 0.0)
        self._model: tuple[FinalModel, dict[str, Blob]] | None = None
        self._sending = ctx.collector.spawn(self._keep_telling())

    def amend(self, news: News) -> News:
        """Return the news for one miner as it is sent; a subclass may add to it. It is called in a thread."""
        return news

    def papers(self) -> Papers | None:
        """Return the card and the facts that go with the model, if a subclass has any. It is called in a thread."""
        return None

    def _final_model(self) -> tuple[FinalModel, dict[str, Blob]]:
        ctx = self._ctx
        papers = self.papers()
        return final_model(
            ctx.config.model, ctx.training, ctx.directory.path, ctx.corpus.tokenizer, ctx.orders.tokenizer, papers
        )

    async def keep_model(self) -> None:
        """Take the weights that `close` will send, if any, so that the run's other buffers can be freed before."""
        if self._ctx.config.validator.share_model and self._view.round:
            self._model = await off_loop(self._final_model)

    async def close(self, state: RunState, say: Callable[[str], None]) -> None:
        """Tell the miners that the run has stopped or ended, and with `--validator.share_model` send them the model.

        `say` gets lines for the operator on who has the model, and why others do not.
        """
        ctx = self._ctx
        self._sending.cancel()
        guests = await self._guests(say)
        if ctx.config.validator.share_model and self._view.round:
            try:
                is_stopped = ctx.stop.is_set()
                async with asyncio.timeout(_STOP_SECONDS if is_stopped else None):
                    await until_stopped(ctx.stop.repeated if is_stopped else ctx.stop, self._share(state, guests, say))
            except (Stopped, TimeoutError):
                say(f"some miners may lack the model, because sending it was cut short; to send it, {RESEND}")
            else:
                return
        elif guests and self._view.round:
            say(f"your friends got no copy of the model; to send them one, add --validator.share_model and {RESEND}")
        with suppress(TimeoutError):
            async with asyncio.timeout(_LAST_SECONDS):
                await self._tell_all(state)

    async def _keep_telling(self) -> None:
        """Send news until cancelled. Each miner has a task of its own, so a silent one delays nobody else's."""
        busy: dict[Hotkey, asyncio.Task[None]] = {}
        try:
            while True:
                await asyncio.sleep(_POLL_SECONDS)
                busy = {miner: task for miner, task in busy.items() if not task.done()}
                due = {miner: client for miner, client in self._readers().items() if miner not in busy}
                for miner, news in zip(due, await self._sealed([*due], "running"), strict=True):
                    busy[miner] = self._ctx.collector.spawn(_tell(due[miner], news, pause=NEWS_SECONDS))
        finally:
            for task in busy.values():
                task.cancel()

    def _everyone(self) -> dict[Hotkey, AxonClient]:
        return {**self._bystanders(), **self._readers()}

    async def _tell_all(self, state: RunState) -> None:
        readers = self._everyone()
        news = await self._sealed([*readers], state)
        await asyncio.gather(*map(_tell, readers.values(), news))

    async def _guests(self, say: Callable[[str], None]) -> set[Hotkey]:
        """Return the miners that have ever joined by a link that is still valid, unless others are expected."""
        if self._expected is not None:
            return set(self._expected)
        try:
            invitations = await off_loop(read_invitations, self._ctx.directory.path)
        except RunDirectoryError as error:  # the miners that are connected must still hear of the end
            say(str(error))
            return set()
        return {miner for link in invitations.links if not link.withdrawn for miner in link.miners}

    async def _share(self, state: RunState, guests: set[Hotkey], say: Callable[[str], None]) -> None:
        """Send the last news and the model to all connected miners, with or without orders, and `say` the results."""
        ctx = self._ctx
        say("sending the model to the miners that want it (Ctrl-C skips that)")
        await self._await_miners(guests)
        readers = self._everyone()
        own = {miner.hotkey for miner in ctx.collector.miners if miner.own}
        kept = self._model
        if kept is None:
            kept = await off_loop(self._final_model)
        model, blobs = kept
        news = await self._sealed([*readers], state, model)
        turns = asyncio.Semaphore(DOWNLOADS)

        async def send(client: AxonClient, envelope: Envelope) -> str | None:
            async with turns:
                return await send_model(client, envelope, blobs, is_patient=not ctx.ending.has_given_up)

        results = await asyncio.gather(*map(send, readers.values(), news))

        names = Names(await off_loop(ctx.directory.ledger.names))
        by_failure: dict[str | None, list[str]] = {}
        for miner, failure in zip(readers, results, strict=True):
            if miner not in own:
                by_failure.setdefault(failure, []).append(names.label(miner))
        if absent := sorted(guests - readers.keys()):
            by_failure[f"not connected; to send it, {RESEND}"] = [names.label(miner) for miner in absent]
        for failure, miners in by_failure.items():
            say(
                f"{some_of(miners)} did not get the model: {failure}" if failure else f"{some_of(miners)} got the model"
            )
        if not by_failure:
            say("no other machine is connected, so the model stays on this one")

    async def _await_miners(self, guests: set[Hotkey]) -> None:
        """Give miners the time to connect after a restart, until all `guests` have, and then to load the base model."""
        while time.monotonic() < self._returned_by:
            if guests and guests <= self._everyone().keys():
                break
            await asyncio.sleep(_POLL_SECONDS)
        loaded_by = time.monotonic() + _BASE_SECONDS
        while time.monotonic() < loaded_by:
            if self._readers().keys() <= {miner.hotkey for miner in self._ctx.collector.miners}:
                break
            await asyncio.sleep(_POLL_SECONDS)

    async def _sealed(
        self, miners: Sequence[Hotkey], state: RunState, model: FinalModel | None = None
    ) -> list[Envelope]:
        """Return the signed news for each miner."""
        if not miners:
            return []
        # Rounds end on the event loop, so the thread, which runs this generator, gets copies.
        reasons = {miner: why for miner in miners if (why := self._ctx.membership.why_left_out(miner))}
        reasons |= self._ctx.outlook.waiting
        news = personal_news(miners, self._common(state, model), self._ctx.ranking.table, [*self._view.recent], reasons)
        return await off_loop(lambda: [self._ctx.orders.signer.seal("news", self.amend(each)) for each in news])

    def _common(self, state: RunState, model: FinalModel | None) -> News:
        """Return what all miners are told, without a receiver."""
        trained = self._ctx.config.model
        view = self._view
        progress = view.progress
        left = view.seconds_left if state == "running" else None
        return News(
            run_id=self._ctx.directory.run_id,
            sender=self._ctx.orders.signer.hotkey,
            receiver="",
            state=state,
            round=self._view.round,
            tokens=progress.tokens,
            progress=progress.done,
            val_loss=view.initial_loss if view.held_out_loss is None else view.held_out_loss,
            title=printable(trained.name),
            parameters=trained.shape.without_lora().spec().parameters,
            seconds_left=None if left is None else int(left),
            stall=stall_line(progress, view.idle_seconds),
            speedup=progress.speedup,
            token_factor=progress.gain.token_factor if progress.gain else 1.0,
            model=model,
            among_friends=is_among_friends(self._ctx.config),
        )


def personal_news(
    miners: Sequence[Hotkey],
    common: News,
    table: Table,
    recent: Sequence[RoundRecord],
    left_out: Mapping[Hotkey, str] | None = None,
) -> Iterator[News]:
    """Add each miner's credit to the `common` news, its part in the `recent` rounds, and why it is `left_out`."""
    lines = by_place(ranks(table))
    places = {line.hotkey: place for place, line in enumerate(lines, 1)}
    totals = {line.hotkey: line.total for line in lines}
    used: Counter[Hotkey] = Counter()
    for record in recent:
        used.update({each.hotkey: each.tokens for each in record.miners if each.admitted and each.weight})
    all_used = used.total()
    orders = {each.hotkey: each for each in recent[-1].miners} if recent else {}
    found = concerns(recent[-1]) if recent else {}
    for miner in miners:
        order = orders.get(miner)
        idle = (left_out or {}).get(miner) or (_why_idle(miner, recent[-1]) if recent and not order else "")
        yield msgspec.structs.replace(
            common,
            receiver=miner,
            verified_tokens=totals.get(miner),
            place=places.get(miner),
            miners=len(lines),
            share=used[miner] / all_used if all_used else None,
            idle=printable(idle),
            bytes_down=order.bytes_down if order else 0,
            bytes_up=order.bytes_up if order else 0,
            concern=found.get(miner, ""),
        )


def _why_idle(miner: Hotkey, record: RoundRecord) -> str:
    if record.plan and miner in record.plan.left_out:
        return record.plan.left_out[miner]
    status = record.roster.get(miner) if record.roster else None
    return status.meaning if status else "it gets work as soon as it is ready and a new round begins"


async def _tell(client: AxonClient, news: Envelope, pause: float = 0.0) -> None:
    with suppress(PeerError):  # the orders show whether the miner is there
        await client.post_news(news)
    await asyncio.sleep(pause)
