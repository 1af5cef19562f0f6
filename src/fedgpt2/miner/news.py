"""Show the news of a run, and take the final model that they offer; `final_model` writes it."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import msgspec

from fedgpt2.data.reading_rules import Reading
from fedgpt2.errors import FedGPT2Error, Reason, Refused, printable
from fedgpt2.event_loop import off_loop
from fedgpt2.miner.final_model import ModelDownload, lack_of_space
from fedgpt2.miner.service import Miner
from fedgpt2.network.link.blobs import Incoming
from fedgpt2.protocol.identity.signing import open_envelope
from fedgpt2.protocol.messages import Accepted, Envelope, Lack
from fedgpt2.protocol.news import FinalModel, News
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.reporting.observe.miner_lines import MinerScreen
from fedgpt2.types import Hotkey, ModelShape
from fedgpt2.units import volume

_NOT_SENT = "the host has sent no model; it sends one if it runs with --validator.share_model while this machine waits"


class NewsReader:
    """Handles the news of authenticated validators. Call its methods only on the event loop's thread."""

    def __init__(
        self,
        miner: Miner,
        folder: Path | None,
        screen: MinerScreen,
        ended: Callable[[Hotkey], None],
        further_lines: Callable[[News, Path], list[str]] = lambda _news, _model: [],
        own_reading: Reading | None = None,
    ) -> None:
        """`folder`: for final models, None: take none. `ended` gets the validator whose run is over for this miner.

        `further_lines` returns what else to say when a model has been written to a folder; it may block.
        `own_reading`: that of a site's files, whose system message and template variables its copy of a model gets.
        """
        self.failure = ""  # why the last model that was offered could not be kept
        self._own_reading = own_reading
        self._further_lines = further_lines
        self.closing: set[Hotkey] = set()  # validators whose last word was that their run is stopped or over
        self._miner = miner
        self._folder = folder
        self._screen = screen
        self._ended = ended
        self._download: ModelDownload | None = None
        self._taking = asyncio.Lock()  # repeated news must not write the same folder twice at once
        self._saved: tuple[str, FinalModel] | None = None  # the last model that was written, with the id of its run
        self._checked_run = ""  # for whose model the free space was checked
        self._said = ""  # the last line about a model; validators repeat their news

    async def read(self, envelope: Envelope, caller: Hotkey) -> Accepted:
        """Show news; returns the blobs of a final model that the miner still wants. Raises Refused or ProtocolError."""
        news = open_envelope(envelope, "news", News, signer=caller)
        if news.receiver != self._miner.hotkey:
            raise Refused(Reason.WRONG_RECEIVER, f"the news are for {news.receiver[:60]}")
        self._miner.is_friend &= news.among_friends
        self._screen.news(msgspec.structs.replace(news, among_friends=self._miner.is_friend))
        if news.state == "running":
            self.closing.discard(caller)
            self._said = ""
            await self._check_space(news)
            if self._download and self._download.news.sender == caller:  # the run has resumed before it was complete
                self._download = None
            return Accepted(work_id=news.run_id, lacks=())
        self.closing.add(caller)
        lacks: tuple[Lack, ...] = ()
        try:
            lacks = await self._take_model(news)
            self.failure = ""
        except Refused as refusal:
            self.failure = printable(refusal.detail)
            self._say(f"the model cannot be kept: {self.failure}")
            refusal.public = PublicDetail.CANNOT_KEEP
            raise
        finally:
            if news.state == "ended" and not lacks:
                self._ended(caller)
        return Accepted(work_id=news.run_id, lacks=lacks)

    def incoming(self, digest: str, caller: Hotkey) -> Incoming | None:
        """Return what receives the blob `digest`, if that is a part of a final model."""
        download = self._download
        return download.blobs.get(digest) if download and download.news.sender == caller else None

    async def _check_space(self, news: News) -> None:
        if self._folder and news.parameters and news.run_id != self._checked_run:
            self._checked_run = news.run_id
            if warning := await off_loop(lack_of_space, self._folder, news.parameters):
                self._screen.notice(warning)

    def _say(self, line: str) -> None:
        if line != self._said:
            self._screen.notice(line)
        self._said = line

    async def _take_model(self, news: News) -> tuple[Lack, ...]:
        """Return what is missing of the model that the news name; write it once it is complete. Raises Refused."""
        model = news.model
        if self._folder is None:
            if model:
                self._say("the host offers the model, but this machine has no folder for it; --keep names one")
            return ()
        if model is None:
            if not self._said:
                self._say(_NOT_SENT)
            return ()
        async with self._taking:
            if self._saved == (news.run_id, model):
                return ()
            if self._download is None or (self._download.news.sender, self._download.model) != (news.sender, model):
                self._download = ModelDownload(news, model)
            download = self._download
            if download.shape is None and (shape := await off_loop(self._shape_of, download)):
                await off_loop(download.expect_weights, shape)
                self._screen.notice(f"receiving the model, {volume(model.weights.length)}")
            if download.lacks:
                for incoming in download.blobs.values():
                    incoming.claim()  # a transfer that the validator has given up must not write any more
                return download.lacks
            await self._write(download, self._folder / f"run-{news.run_id[:8]}")
        return ()

    def _shape_of(self, download: ModelDownload) -> ModelShape | None:
        """Return the checked shape of a model; None while the blob that states it is missing. Raises Refused."""
        news = download.news
        order = self._miner.last_order
        if order and (order.sender, order.run_id) == (news.sender, news.run_id):
            if download.model.tokenizer != order.tokenizer:
                raise Refused(Reason.WRONG_STATE, "the final model is not that of the orders")
            return order.model
        if download.lacks:
            return None
        shape = download.stated_shape()
        self._miner.check_model(shape, news.sender)
        return shape

    async def _write(self, download: ModelDownload, folder: Path) -> None:
        """Write a complete model, and say how to use it. Raises Refused."""
        try:
            lines = await off_loop(download.write, folder, self._own_reading)
        except (FedGPT2Error, msgspec.DecodeError, UnicodeError, RecursionError) as error:
            raise Refused(Reason.WRONG_STATE, str(error)) from error
        self._saved = download.news.run_id, download.model
        self._download = None
        self._screen.model = folder
        for line in [*lines, *await off_loop(self._further_lines, download.news, folder)]:
            self._say(line)
