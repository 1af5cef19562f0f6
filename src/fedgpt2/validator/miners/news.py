"""Tell the miners how the run goes and what they have earned, and at its end send them the model."""

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

import msgspec

from fedgpt2.errors import PeerError
from fedgpt2.event_loop import Stopped, off_loop, until_stopped
from fedgpt2.link.blobs import Blob
from fedgpt2.link.client import AxonClient
from fedgpt2.observe.observer import Observer
from fedgpt2.pretrained.writing import with_end_of_turn
from fedgpt2.protocol.messages import MANIFEST_CODEC, Envelope
from fedgpt2.protocol.news import FinalModel, News, RunState
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.ranking.rank import Rank
from fedgpt2.ranking.table import ranks
from fedgpt2.types import Hotkey
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.run.usage import stored_usage

__all__ = ["Newsroom"]

_PAUSE = 10.0  # least seconds between two news of a running run
_LAST_SECONDS = 2.0  # for the last news, without a model
_ATTEMPTS = 4  # to send the model; each goes on where the one before has stopped


class Newsroom(Observer):
    """Sends news after a round, at most every few seconds. A miner that misses one gets the next."""

    def __init__(self, ctx: RunContext, done: int, readers: Callable[[], Mapping[Hotkey, AxonClient]]) -> None:
        """`done`: the last round so far; `readers` returns the connected miners that want news."""
        self._ctx = ctx
        self._readers = readers
        self._round = done
        self._val_loss: float | None = None
        self._due = 0.0
        self._sending: asyncio.Task[None] | None = None

    def round_done(self, record: RoundRecord) -> None:
        """Begin to send news, if they are due."""
        self._round = record.round
        self._val_loss = self._val_loss if record.val_loss is None else record.val_loss
        if time.monotonic() >= self._due and (self._sending is None or self._sending.done()):
            self._due = time.monotonic() + _PAUSE
            self._sending = self._ctx.collector.spawn(self._tell_all("running"))

    async def close(self, state: RunState, notice: Callable[[str], None]) -> None:
        """Say that the run has stopped or ended. With `--validator.share_model`, wait until all have the model."""
        if self._sending is not None:
            self._sending.cancel()
        if state == "ended" and self._ctx.config.validator.share_model and self._readers():
            notice("sending the model to the miners that want it; Ctrl-C skips that")
            with suppress(Stopped):
                await until_stopped(self._ctx.stop, self._send_models(notice))
                return
        with suppress(TimeoutError):
            async with asyncio.timeout(_LAST_SECONDS):
                await self._tell_all(state)

    async def _tell_all(self, state: RunState) -> None:
        readers = self._readers()
        news = await off_loop(self._sealed, [*readers], state)
        await asyncio.gather(*map(_tell, readers.values(), news))

    async def _send_models(self, notice: Callable[[str], None]) -> None:
        readers = self._readers()
        model, blobs = await off_loop(_final_model, self._ctx)
        news = await off_loop(self._sealed, [*readers], "ended", model)
        failures = await asyncio.gather(
            *(_send_model(*each, blobs) for each in zip(readers.values(), news, strict=True))
        )
        for miner, failure in zip(readers, failures, strict=True):
            if failure:
                notice(f"{miner} did not get the model: {failure}")

    def _sealed(self, miners: Sequence[Hotkey], state: RunState, model: FinalModel | None = None) -> list[Envelope]:
        """Return the signed news for each miner. Blocking."""
        lines = {line.hotkey: line for line in ranks(self._ctx.ranking.table)} if miners else {}
        return [self._ctx.orders.signer.seal("news", self._news(each, lines, state, model)) for each in miners]

    def _news(self, miner: Hotkey, lines: Mapping[Hotkey, Rank], state: RunState, model: FinalModel | None) -> News:
        config, tokens, line = self._ctx.config, self._ctx.workload.tokens, lines.get(miner)
        shares = [done / whole for done, whole in ((self._round, config.rounds), (tokens, config.tokens)) if whole]
        return News(
            run_id=self._ctx.directory.run_id,
            sender=self._ctx.orders.signer.hotkey,
            receiver=miner,
            state=state,
            round=self._round,
            tokens=tokens,
            progress=min(1.0, max(shares)) if shares else None,
            val_loss=self._val_loss,
            verified_tokens=line.total if line else None,
            place=line.rank if line else None,
            miners=len(lines),
            model=model,
        )


async def _tell(client: AxonClient, news: Envelope) -> None:
    with suppress(PeerError):  # the orders show whether the miner is there
        await client.post_news(news)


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
