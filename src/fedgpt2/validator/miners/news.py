"""Tell the miners how the run goes and what they have earned, and at its end send them the model."""

import asyncio
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress

import msgspec

from fedgpt2.errors import PeerError, printable
from fedgpt2.event_loop import Stopped, off_loop, until_stopped
from fedgpt2.link.blobs import Blob
from fedgpt2.link.client import AxonClient
from fedgpt2.observe.observer import Observer, RunStart
from fedgpt2.observe.progress import RECENT, Progress
from fedgpt2.observe.text import stall_line
from fedgpt2.pretrained.writing import with_end_of_turn
from fedgpt2.protocol.messages import MANIFEST_CODEC, Envelope
from fedgpt2.protocol.news import NEWS_SECONDS, FinalModel, News, RunState
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.ranking.places import by_place
from fedgpt2.ranking.table import Table, ranks
from fedgpt2.types import Hotkey
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.run.usage import stored_usage

__all__ = ["Newsroom", "personal_news"]

_POLL_SECONDS = 0.5  # between two looks for miners that have just connected
_LAST_SECONDS = 2.0  # for the last news, without a model
_ATTEMPTS = 4  # to send the model; each goes on where the one before has stopped


class Newsroom(Observer):
    """Sends news every few seconds, also while the run stalls. A miner that misses one gets the next."""

    def __init__(self, ctx: RunContext, done: int, readers: Callable[[], Mapping[Hotkey, AxonClient]]) -> None:
        """`done`: the last round so far; `readers` returns the connected miners that want news."""
        self._ctx = ctx
        self._readers = readers
        self._round = done
        self._val_loss: float | None = None
        config = ctx.config
        start = RunStart(rounds=config.rounds, tokens=config.tokens, resumed_after=done, trained=ctx.workload.tokens)
        self._progress = Progress(start)
        self._recent: deque[RoundRecord] = deque(maxlen=RECENT)
        self._round_ended = time.monotonic()
        self._sending = ctx.collector.spawn(self._keep_telling())

    def round_done(self, record: RoundRecord) -> None:
        """Note a round for the next news."""
        self._round = record.round
        self._round_ended = time.monotonic()
        self._val_loss = self._val_loss if record.val_loss is None else record.val_loss
        self._progress.add(record)
        self._recent.append(record)

    async def close(self, state: RunState, notice: Callable[[str], None]) -> None:
        """Say that the run has stopped or ended. With `--validator.share_model`, wait until all have the model."""
        self._sending.cancel()
        if state == "ended" and self._ctx.config.validator.share_model and self._readers():
            notice("sending the model to the miners that want it; Ctrl-C skips that")
            with suppress(Stopped):
                await until_stopped(self._ctx.stop, self._send_models(notice))
                return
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

    async def _tell_all(self, state: RunState) -> None:
        readers = self._readers()
        news = await self._sealed([*readers], state)
        await asyncio.gather(*map(_tell, readers.values(), news))

    async def _send_models(self, notice: Callable[[str], None]) -> None:
        readers = self._readers()
        model, blobs = await off_loop(_final_model, self._ctx)
        news = await self._sealed([*readers], "ended", model)
        failures = await asyncio.gather(
            *(_send_model(*each, blobs) for each in zip(readers.values(), news, strict=True))
        )
        for miner, failure in zip(readers, failures, strict=True):
            if failure:
                notice(f"{miner} did not get the model: {failure}")

    async def _sealed(
        self, miners: Sequence[Hotkey], state: RunState, model: FinalModel | None = None
    ) -> list[Envelope]:
        """Return the signed news for each miner."""
        if not miners:
            return []
        # Rounds end on the event loop, so the thread, which runs this generator, gets copies.
        news = personal_news(miners, self._common(state, model), self._ctx.ranking.table, [*self._recent])
        return await off_loop(lambda: [self._ctx.orders.signer.seal("news", each) for each in news])

    def _common(self, state: RunState, model: FinalModel | None) -> News:
        """Return what all miners are told, without a receiver."""
        trained = self._ctx.config.model
        left = self._progress.seconds_left if state == "running" else None
        return News(
            run_id=self._ctx.directory.run_id,
            sender=self._ctx.orders.signer.hotkey,
            receiver="",
            state=state,
            round=self._round,
            tokens=self._progress.tokens,
            progress=self._progress.done,
            val_loss=self._val_loss,
            title=printable(trained.name),
            parameters=trained.shape.without_lora().spec().parameters,
            seconds_left=None if left is None else int(left),
            stall=stall_line(self._progress, time.monotonic() - self._round_ended),
            speedup=self._progress.speedup,
            model=model,
        )


def personal_news(
    miners: Sequence[Hotkey], common: News, table: Table, recent: Sequence[RoundRecord]
) -> Iterator[News]:
    """Add each miner's credit to the `common` news, and its part in the `recent` rounds."""
    lines = by_place(ranks(table))
    places = {line.hotkey: place for place, line in enumerate(lines, 1)}
    totals = {line.hotkey: line.total for line in lines}
    used: Counter[Hotkey] = Counter()
    for record in recent:
        used.update({each.hotkey: each.tokens for each in record.miners if each.admitted and each.weight})
    all_used = used.total()
    orders = {each.hotkey: each for each in recent[-1].miners} if recent else {}
    for miner in miners:
        order = orders.get(miner)
        yield msgspec.structs.replace(
            common,
            receiver=miner,
            verified_tokens=totals.get(miner),
            place=places.get(miner),
            miners=len(lines),
            share=used[miner] / all_used if all_used else None,
            idle=_why_idle(miner, recent[-1]) if recent and not order else "",
            bytes_down=order.bytes_down if order else 0,
            bytes_up=order.bytes_up if order else 0,
        )


def _why_idle(miner: Hotkey, record: RoundRecord) -> str:
    if record.plan and miner in record.plan.left_out:
        return printable(record.plan.left_out[miner])
    status = record.roster.get(miner) if record.roster else None
    return status.meaning if status else "it gets work as soon as it is ready and a new round begins"


async def _tell(client: AxonClient, news: Envelope, pause: float = 0.0) -> None:
    with suppress(PeerError):  # the orders show whether the miner is there
        await client.post_news(news)
    await asyncio.sleep(pause)


async def _send_model(client: AxonClient, news: Envelope, blobs: Mapping[str, Blob]) -> PeerError | None:
    """Send the last news and the blobs that the miner asks for, until it asks for none; returns why that failed."""
    failure = None
    for _ in range(_ATTEMPTS):
        try:
            lacks = [lack for lack in (await client.post_news(news)).lacks if lack.digest in blobs]
            if not lacks:
                return None
            for lack in lacks[: len(blobs)]:
                await client.put_blob(blobs[lack.digest], lack.have)
        except PeerError as error:
            failure = error
    return failure


def _final_model(ctx: RunContext) -> tuple[FinalModel, dict[str, Blob]]:
    """Return the model that an export of the run has, and its blobs by digest. Blocking."""
    training, tokenizer = ctx.training, ctx.orders.tokenizer
    best = training.best.weights if training.best and training.best.state else None
    chosen = best or training.average or training.versions.on_device()
    weights = Blob.of(MANIFEST_CODEC, b"", chosen.to("cpu").memory())
    stated = with_end_of_turn(stored_usage(ctx.directory.path), ctx.corpus.tokenizer)
    usage = Blob.of(MANIFEST_CODEC, b"", memoryview(msgspec.json.encode(stated)))
    model = FinalModel(
        weights=weights.ref,
        tokenizer=tokenizer.ref if tokenizer else None,
        end_of_text=ctx.corpus.tokenizer.end_of_text,
        added_tokens=tuple(ctx.corpus.tokenizer.added),
        token_roles=ctx.config.model.token_roles,
        usage=usage.ref,
    )
    return model, {blob.ref.digest: blob for blob in (weights, tokenizer, usage) if blob}
