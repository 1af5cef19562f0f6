"""Get ready for a LoRA run: fetch its base and load it, before the validator sends the first order.

The validator repeats its offer until the answer is "ready", and trains with its other miners meanwhile.
"""

import asyncio
import gc
import threading
import time
from collections import deque
from collections.abc import Callable

from fedgpt2.config import MinerConfig
from fedgpt2.errors import BaseModelError, DeviceError, FedGPT2Error, Reason, Refused, WrongBaseError, printable
from fedgpt2.event_loop import Stopped, off_loop
from fedgpt2.miner.order_checks import check_shape
from fedgpt2.miner.trainer import KeptModel, Trainer
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.lora.frozen_base import base_dtype
from fedgpt2.model.lora.memory import least_bytes
from fedgpt2.model.network import build_network
from fedgpt2.model.pretrained.bases.fetching import BaseFetch, size_limit
from fedgpt2.protocol.base_model import BaseOffer, BaseStatus
from fedgpt2.protocol.identity.invitation_links import SCHEME
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.public_detail import PublicDetail, public_detail
from fedgpt2.reporting.observe.waiting import Phase
from fedgpt2.types import Hotkey, ModelShape
from fedgpt2.units import volume

_RETRY_SECONDS = 60.0  # after a failure that the owner may have mended, such as a full disk
_SILENT_SECONDS = 10.0  # without a request, after which another offer of the same validator replaces an attempt
_WAIT_SECONDS = 1.0  # for the response to an offer; enough for a base that is loaded already, as after a takeover
_MOST_READY = 64  # pairs of validator and model
_PENDING = BaseStatus(state="pending")


class _Attempt:
    """The work on one offer."""

    task: asyncio.Task[None]

    def __init__(self, offer: BaseOffer, fetch: BaseFetch, status: BaseStatus) -> None:
        self.offer = offer
        self.fetch = fetch
        self.status = status
        self.asked = time.monotonic()  # when the validator last sent a request
        self.retry_at = 0.0
        self.failure = ""  # why this attempt has failed, or else the one before it for the same offer
        self.abandoned = threading.Event()
        # set after the last piece, or to the error that ends the transfer
        self.arrived: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()

    def end_transfer(self, error: Exception | None = None) -> None:
        if not self.arrived.done():
            self.arrived.set_result(error)

    def abandon(self) -> None:
        self.abandoned.set()
        self.end_transfer(Stopped())


class Bases:
    """Handles the offers of authenticated validators. Call its methods only on the event loop's thread."""

    def __init__(self, config: MinerConfig, trainer: Trainer, memory: int, say: Callable[[str], None]) -> None:
        """`memory`: the bytes that the miner can use on its device."""
        self._config = config
        self._trainer = trainer
        self._memory = memory
        self._say = say
        self._attempts: dict[Hotkey, _Attempt] = {}
        self._ready: deque[tuple[str, ModelShape]] = deque(maxlen=_MOST_READY)
        self._fetched: dict[Hotkey, dict[str, int]] = {}  # the length of each base that a validator has caused to come

    def is_ready(self, order: Order) -> bool:
        """Whether the sender may use the base of an order with adapters."""
        return self.has_accepted(order.sender, order.model)

    def has_accepted(self, validator: str, shape: ModelShape) -> bool:
        """Whether this validator has offered the base of the model `shape`, and the miner has loaded it."""
        return (validator, shape) in self._ready

    async def offer(self, offer: BaseOffer, caller: Hotkey) -> BaseStatus:
        """Begin to get a base, or say how far that is. Raises Refused for an unusable model, or DeviceError."""
        check_shape(offer.model, self._config.limits, self._config.model.shape)
        if (caller, offer.model) in self._ready:
            return BaseStatus(state="ready")
        now = time.monotonic()
        attempt = self._attempts.get(caller)
        if attempt is None or (attempt.task.done() and (attempt.offer != offer or now >= attempt.retry_at)):
            attempt = self._begin(offer, caller)
        if attempt.offer != offer:  # one at a time, since each has a thread
            if now - attempt.asked > _SILENT_SECONDS:
                attempt.abandon()
            return _PENDING
        attempt.asked = now
        if attempt.status.state == "pending":
            await asyncio.wait([attempt.task], timeout=_WAIT_SECONDS)
        if attempt.task.done():
            attempt.task.result()
        return attempt.status

    async def receive(self, digest: str, offset: int, piece: bytes, caller: Hotkey) -> BaseStatus:
        """Store a piece of a shared base. Raises Refused(unknown_blob) unless it is wanted, or ProtocolError."""
        attempt = self._attempts.get(caller)
        if attempt is None or attempt.status.state != "wanted" or attempt.offer.base.digest != digest:
            raise Refused(Reason.UNKNOWN_BLOB, "this base model is not wanted at present")
        attempt.asked = time.monotonic()
        try:
            have = await off_loop(attempt.fetch.receive, offset, piece)
        except BaseModelError as error:
            attempt.end_transfer(error)
            return _PENDING
        if have == attempt.offer.base.length or attempt.arrived.done():
            attempt.end_transfer()
            return _PENDING
        attempt.status = BaseStatus(state="wanted", have=have)
        return attempt.status

    def phase(self) -> Phase | None:
        """What the miner does for an offer, as text and progress; None if nothing."""
        for attempt in self._attempts.values():
            if attempt.status.state in ("downloading", "wanted"):
                return Phase("fetching the base model", attempt.status.have, attempt.offer.base.length)
            if attempt.status.state == "pending" and not attempt.task.done():
                return Phase("checking and loading the base model")
        return None

    async def close(self) -> None:
        """End all attempts; a download gets a moment to remove its temporary file."""
        for attempt in self._attempts.values():
            attempt.abandon()
        if tasks := [attempt.task for attempt in self._attempts.values()]:
            await asyncio.wait(tasks, timeout=_WAIT_SECONDS)
        for task in tasks:
            task.cancel()

    def _begin(self, offer: BaseOffer, caller: Hotkey) -> _Attempt:
        status = _PENDING
        failure = ""
        if earlier := self._attempts.get(caller):
            earlier.task.result()  # raises if the device has failed
            if earlier.offer == offer and earlier.status.state == "failed":
                status = earlier.status  # until something changes, so that neither side repeats its line
                failure = earlier.failure
        attempt = _Attempt(offer, BaseFetch(offer, caller, self._config.base, self._say), status)
        attempt.failure = failure
        attempt.task = asyncio.create_task(self._prepare(attempt, caller))
        self._attempts[caller] = attempt
        return attempt

    async def _prepare(self, attempt: _Attempt, caller: Hotkey) -> None:
        before = attempt.status
        try:
            await off_loop(self._check_memory, attempt.offer)
            await self._fetch(attempt, caller)
            attempt.status = before
            await off_loop(self._load, attempt.offer.model)
        except Stopped:
            attempt.status = _PENDING
        except BaseModelError as error:
            attempt.status = BaseStatus(state="failed", detail=public_detail(error, in_full=self._config.axon.details))
            is_final = isinstance(error, WrongBaseError)
            attempt.retry_at = float("inf") if is_final else time.monotonic() + _RETRY_SECONDS
            if str(error) != attempt.failure:
                self._say(printable(f"cannot use the base model of {self._party(caller)}: {error}"))
            attempt.failure = str(error)
        else:
            self._ready.append((caller, attempt.offer.model))
            attempt.status = BaseStatus(state="ready")
            self._say(f"the base model of {self._party(caller)} is loaded")

    def _party(self, caller: Hotkey) -> str:
        return "the host" if SCHEME in self._config.validator else f"validator {caller[:12]}"

    def _check_memory(self, offer: BaseOffer) -> None:
        device = self._trainer.device
        needed = least_bytes(offer.model, offer.seq_len, base_dtype(device).itemsize)
        if needed > self._memory:
            is_quantised = offer.model.lora and offer.model.lora.bits == 4
            smaller = "a smaller model" if is_quantised else "--lora.bits 4"
            raise BaseModelError(
                f"it needs {volume(needed)} of memory, and {device} has {volume(self._memory)}: "
                f"choose another --device, or let the host begin a run with {smaller}",
                public=PublicDetail.BASE_TOO_LARGE if is_quantised else PublicDetail.BASE_NEEDS_FEWER_BITS,
            )

    async def _fetch(self, attempt: _Attempt, caller: Hotkey) -> None:
        base = attempt.offer.base
        # The limit holds for all bases of a validator together, or it could fill the disk with one after another.
        fetched = self._fetched.setdefault(caller, {})
        others = sum(length for digest, length in fetched.items() if digest != base.digest)
        limit = size_limit(self._config.base, self._memory) - others

        def progress(share: float) -> None:
            if attempt.abandoned.is_set():
                raise Stopped
            fetched[base.digest] = base.length
            attempt.status = BaseStatus(state="downloading", have=int(share * base.length))

        have = await off_loop(attempt.fetch.begin, limit, progress)
        if have is None:
            return
        if have < base.length:
            fetched[base.digest] = base.length
            attempt.status = BaseStatus(state="wanted", have=have)
            if error := await attempt.arrived:
                raise error
        attempt.status = _PENDING
        await off_loop(attempt.fetch.finish)

    def _load(self, shape: ModelShape) -> None:
        """Build the network that the first order will use. Blocking. Raises BaseModelError or DeviceError."""
        trainer = self._trainer
        if getattr(trainer.model.network, "shape", None) == shape:
            return
        try:
            with trainer.using_device():
                if trainer.model.network is not None:  # two bases may not fit; an order under way keeps its own
                    trainer.model = KeptModel()
                    gc.collect()
                trainer.model = KeptModel(build_network(shape, FlatState(shape.schema()).to(trainer.device)))
        except DeviceError:
            raise
        except Refused as error:
            why = f"{trainer.device} cannot load it: free its memory ({error.detail})"
            raise BaseModelError(why, public=PublicDetail.BASE_TOO_LARGE) from error
        except FedGPT2Error as error:
            raise WrongBaseError(f"it cannot be loaded: {error}", public=PublicDetail.CANNOT_BUILD) from error
