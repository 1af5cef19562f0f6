"""Show the news of a run, and keep its final model.

The miner writes the model's folder itself, and takes only settings and files with known names; so nothing that could
name code comes from the validator. The miner stores the chat template, but does not run it.
"""

from collections.abc import Callable
from pathlib import Path

import msgspec

from fedgpt2.config import Model
from fedgpt2.config.model import preset_of
from fedgpt2.errors import FedGPT2Error, Reason, Refused, printable
from fedgpt2.event_loop import off_loop
from fedgpt2.identity.signing import open_envelope
from fedgpt2.link.blobs import Incoming
from fedgpt2.miner.service import Miner
from fedgpt2.model.state import FlatState
from fedgpt2.model.tokenizer.base import Tokenizer
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.gpt2 import GPT2Tokenizer
from fedgpt2.model.tokenizer.ref import MOST_BYTES
from fedgpt2.observe.miner_screen import MinerScreen
from fedgpt2.pretrained.extras import Usage
from fedgpt2.pretrained.generation import known_settings
from fedgpt2.pretrained.writing import write_model
from fedgpt2.protocol.messages import MANIFEST_CODEC, Accepted, BlobRef, Envelope, Lack, Order
from fedgpt2.protocol.news import FinalModel, News
from fedgpt2.types import Hotkey

__all__ = ["NewsReader"]


class NewsReader:
    """Handles the news of authenticated validators. Call its methods only on the event loop's thread."""

    def __init__(self, miner: Miner, folder: Path | None, screen: MinerScreen, ended: Callable[[Hotkey], None]) -> None:
        """`folder`: for final models, None: take none. `ended` gets the validator whose run is over for this miner."""
        self.closing: set[Hotkey] = set()  # validators whose last news said that their run is stopped or over
        self._miner = miner
        self._folder = folder
        self._screen = screen
        self._ended = ended
        self._download: _Download | None = None

    async def read(self, envelope: Envelope, caller: Hotkey) -> Accepted:
        """Show news; returns the blobs of a final model that the miner still wants. Raises Refused or ProtocolError."""
        news = open_envelope(envelope, "news", News, signer=caller)
        if news.receiver != self._miner.hotkey:
            raise Refused(Reason.WRONG_RECEIVER, f"the news are for {news.receiver[:60]}")
        self._screen.news(news)
        if news.state == "running":
            self.closing.discard(caller)
        else:
            self.closing.add(caller)
        lacks = await self._take_model(news) if news.state == "ended" else ()
        if news.state == "ended" and not lacks:
            self._ended(caller)
        return Accepted(work_id=news.run_id, lacks=lacks)

    def incoming(self, digest: str, caller: Hotkey) -> Incoming | None:
        """Return what receives the blob `digest`, if that is a part of a final model."""
        download = self._download
        return download.blobs.get(digest) if download and download.order.sender == caller else None

    async def _take_model(self, news: News) -> tuple[Lack, ...]:
        """Return what is missing of the model, or write it. Only the run for which the miner has last worked counts."""
        order, model = self._miner.last_order, news.model
        if not (self._folder and model and order) or (order.sender, order.run_id) != (news.sender, news.run_id):
            return ()
        if self._download is None or self._download.model != model:
            self._download = await off_loop(_Download, order, model)
        download = self._download
        if not download.lacks and not download.is_written:
            download.is_written = True
            self._screen.notice(await off_loop(download.write, self._folder / f"run-{news.run_id[:8]}"))
        return download.lacks


class _Download:
    """A final model while it arrives. Its sizes are those of `order`, which the miner has accepted before."""

    def __init__(self, order: Order, model: FinalModel) -> None:
        """Raises Refused(wrong_state) if the model does not fit the order."""
        self.order = order
        self.model = model
        self.is_written = False
        self._weights = FlatState(order.model.schema())
        strange = any(not 0 <= token.id < order.model.vocab_size for token in model.added_tokens)
        if strange or model.tokenizer != order.tokenizer or model.weights.length != self._weights.memory().nbytes:
            raise Refused(Reason.WRONG_STATE, "the final model is not that of the orders")
        if model.usage and model.usage.length > MOST_BYTES:
            raise Refused(Reason.WRONG_STATE, f"the final model's further files have more than {MOST_BYTES:,} bytes")
        self._file = bytearray(model.tokenizer.length if model.tokenizer else 0)
        self._usage_json = bytearray(model.usage.length if model.usage else 0)
        buffers = [
            (model.weights, self._weights.memory()),
            (model.tokenizer, memoryview(self._file)),
            (model.usage, memoryview(self._usage_json)),
        ]
        self.blobs = {ref.digest: _receiving(ref, buffer) for ref, buffer in buffers if ref}

    @property
    def lacks(self) -> tuple[Lack, ...]:
        """The blobs that are not complete."""
        missing = (each for each in self.blobs.values() if not each.verified.is_set())
        return tuple(Lack(digest=each.ref.digest, have=each.have) for each in missing)

    def write(self, folder: Path) -> str:
        """Write the model for transformers, or an adapter for peft; returns a line with the result. Blocking."""
        settings = Model(preset_of(self.order.model), token_roles=self.model.token_roles)
        adapter = bool(self.order.model.lora)
        try:
            write_model(folder, settings, self._tokenizer(), self._weights, self._usage(), adapter=adapter)
        except (FedGPT2Error, msgspec.DecodeError, UnicodeError, RecursionError) as error:
            return f"the model cannot be kept: {printable(str(error))}"
        saved = "the adapter for peft" if adapter else "the model for transformers"
        return f"saved {saved} in {folder}"

    def _usage(self) -> Usage:
        usage = msgspec.json.decode(self._usage_json or b"{}", type=Usage)
        generation = msgspec.to_builtins(known_settings(usage.extras.generation))
        return msgspec.structs.replace(usage, extras=msgspec.structs.replace(usage.extras, generation=generation))

    def _tokenizer(self) -> Tokenizer:
        if self.model.tokenizer is None:
            return GPT2Tokenizer(self.model.added_tokens)
        return CustomTokenizer(bytes(self._file), self.model.end_of_text)


def _receiving(ref: BlobRef, buffer: memoryview) -> Incoming:
    headless = BlobRef(digest=ref.digest, length=ref.length, codec=MANIFEST_CODEC)
    return Incoming(headless, header_limit=0, open_data=lambda _header: buffer)
