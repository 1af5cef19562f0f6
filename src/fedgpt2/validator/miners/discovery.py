"""Connect the miners at given addresses, after checking their keys and whether they support this run."""

import asyncio
import copy
import time
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import aiohttp
from msgspec import UNSET

from fedgpt2.config import Axons, Codec, Limits, ValidatorConfig
from fedgpt2.data.manifest import EPOCHS, Manifest
from fedgpt2.errors import BaseModelError, NetworkError, PeerError
from fedgpt2.event_loop import off_loop
from fedgpt2.network.link.aiohttp_internals import has_hung_up
from fedgpt2.network.link.axon_address import Address, parse
from fedgpt2.network.link.axon_client import AxonClient, InterceptedError
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.http_link import DialLink
from fedgpt2.network.link.shared_memory.client import SharedMemory
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.identity.trusted_keys import KeyBook
from fedgpt2.protocol.messages import ROUNDED_CODEC, Info
from fedgpt2.protocol.miner_name import clean_name
from fedgpt2.protocol.work_log import MOST_PARTS, log_bytes
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.system.machine_identity import machine_proof
from fedgpt2.types import Hotkey
from fedgpt2.validator.miners.base_supply import BaseSupply
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.miners.compatibility import (
    can_log_states,
    can_stream,
    differences,
    limits_of_steps,
    overlap,
    substitutes,
    weaker_proof,
    why_left_out,
)
from fedgpt2.validator.miners.receipts import CalledOff, left_out_receipt

_HEADER_WITH_LOG = 2 * log_bytes(MOST_PARTS)  # least --limits.header_bytes; half of it is left for the tensors
_PROBE_SECONDS = 1.0  # first pause between two attempts to connect to the same miner


def check_miner(
    config: ValidatorConfig, ledger: Ledger, info: Info, connected: Collection[Hotkey], manifest: Manifest | None = None
) -> str | None:
    """Return why the miner cannot take part in this run, or None if it can. Blocking: reads the ledger.

    `info`: the versions and codecs that the miner supports; `connected`: the miners connected already. Without trials
    (`rotation`), these keep their slots (a slot is the number that decides a miner's text), so the new miner needs a
    free one. A miner that does not support the run gets no orders, so it is never blamed for refusing one.
    """
    if why := why_left_out(config, info, manifest):
        return why
    slots, lease, number = config.data.max_slots, config.data.lease, ledger.last_round() + 1
    if not config.data.trial_share and not ledger.has_slot(Hotkey(info.hotkey), number, slots, lease, connected):
        free = f"one is free again after {lease} rounds without use"
        return f"all {slots} slots are leased to other miners; {free}, or raise --data.max_slots or --data.trial_share"
    return None


@dataclass(eq=False)
class _Axon:
    """An address at which a miner is expected."""

    name: str  # HOST:PORT, or the hotkey of a miner that connects itself
    pins: frozenset[Hotkey]  # the miner must show one of these hotkeys; empty: see `KeyBook`
    client: AxonClient  # its `receiver` is the hotkey that the miner has shown
    missing: asyncio.Event = field(default_factory=asyncio.Event)  # set while its miner is not connected
    differences: str | None = None  # the last notice about its software and codecs
    told: str | None = None  # why it gets no orders, as its miner was told
    quiet: bool = False  # its absence is no news, because its miner is still starting or has taken leave
    fetching: bool = False  # whether its miner is getting the base model
    reader: AxonClient | None = None  # for the news, if its miner wants them
    bystander: AxonClient | None = None  # the same for a miner that responds, but cannot work for this run

    def allowed(self, pins: frozenset[Hotkey]) -> bool:
        """Whether the miner's hotkey is one of `pins`, or none is pinned."""
        return not pins or self.client.receiver in pins


class Discovery:
    """Connects the miner at each axon (address) to the collector, and reconnects it when its link is lost."""

    def __init__(
        self,
        session: aiohttp.ClientSession,
        signer: Signer,
        axons: Axons,
        limits: Limits,
        book: KeyBook,
        collector: Collector,
        *,
        codecs: Codec,
        notice: Callable[[str], None],
        record: Callable[[str, Hotkey], None],
        check_miner: Callable[[Info, Collection[Hotkey]], str | None],
        longest_pause: float = 0.0,
        named: Callable[[Hotkey, str], Awaitable[None]] | None = None,
        gets_text: Callable[[Hotkey], bool | None] = lambda _hotkey: None,
        is_invited: Callable[[Hotkey], bool] = lambda _hotkey: False,
        shared: SharedMemory | None = None,
        run: ValidatorConfig | None = None,
        base: BaseSupply | None = None,
    ) -> None:
        """`record` stores the hotkey (public key) of the miner at an axon. It and `check_miner` run in a thread.

        `codecs`: those of the run. `notice` prints a line about a miner that has other software or codecs.
        `check_miner`: the miner's `Info`, connected hotkeys -> why the miner cannot take part; None if it can.
        `longest_pause`: the pause after a failed attempt to connect a miner doubles each time, up to so many seconds.
        `named` gets the name of each miner that is connected. `gets_text`, `is_invited`: see `ConnectedMiner`.
        `shared`: for the miners on this machine that offer it. `run`: its settings; without them no miner streams.
        `base`: what its miners must have loaded before they are connected.
        """
        self._shared = shared
        self._run = run
        self._base = base
        self._session = session
        self._signer = signer
        self._accept_new = axons.accept_new
        self._own = {str(parse(text)) for text in axons.own}
        self._named = named
        self._gets_text = gets_text
        self._is_invited = is_invited
        self._limits = limits
        self._book = book
        self._collector = collector
        self._codecs = codecs
        self._notice = notice
        self._record = record
        self._check_miner = check_miner
        self._longest_pause = longest_pause
        self._axons: dict[_Axon, asyncio.Task[None]] = {}  # each with the task that connects its miner
        self._one_at_a_time = asyncio.Lock()  # else two miners could be connected with the same key or slot

    def follow(self, addresses: Iterable[Address]) -> None:
        """From now on, connect the miners at these addresses and at no others.

        May be called again at any time: miners at addresses that have not changed stay connected. Several hotkeys may
        be pinned for the same address, because on a subnet, anyone can publish the address of another miner. The miner
        there may then show any of them. `Collector.close` ends the background tasks. Rounds wait for the first attempt
        to connect a miner only if no miner is connected yet.
        """
        wanted: dict[str, list[Address]] = {}
        for address in addresses:
            wanted.setdefault(str(address), []).append(address)
        pins = {name: frozenset(filter(None, (each.hotkey for each in same))) for name, same in wanted.items()}
        for axon in list(self._axons):
            if axon.name in pins and (axon.missing.is_set() or axon.allowed(pins[axon.name])):
                axon.pins = pins[axon.name]
                continue
            self._axons.pop(axon).cancel()
            self._book.release(axon.name)
            self._collector.forget(axon.name)
        self._book.reserved = {hotkey: name for name, hotkeys in pins.items() for hotkey in hotkeys}
        waiting, known = not self._collector.miners, {axon.name for axon in self._axons}
        for name in [name for name in wanted if name not in known]:
            if waiting:
                self._collector.expect(name)
            axon = _Axon(name, pins[name], AxonClient(self._session, self._signer, wanted[name][0], self._limits))
            axon.quiet = name in self._own
            self._axons[axon] = self._collector.spawn(self._watch(axon))

    def release(self, miner: str, why: str, *, quiet: bool = False) -> None:
        """Disconnect a miner, by its axon, that has taken leave or is no longer wanted; `quiet`: without a notice."""
        for axon in [each for each in self._axons if each.name == miner]:
            axon.quiet = True
            axon.bystander = None
            axon.missing.set()
            self._book.release(axon.name)
            self._collector.release(axon.name, why, quiet=quiet)

    async def probe_idle(self) -> None:
        """Disconnect the miners that have no order and do not respond. Only an order would show that otherwise."""
        await asyncio.gather(*(self._probe(axon) for axon in self._axons if self._is_idle(axon)))

    async def _probe(self, axon: _Axon) -> None:
        link = self._collector.link_to(Hotkey(axon.client.receiver or ""))
        try:
            await copy.copy(axon.client).introduce()
        except PeerError as error:
            is_same = link is not None and self._collector.link_to(link.miner.hotkey) is link
            if isinstance(error, NetworkError) and is_same and self._is_idle(axon):
                self._lost(axon, str(error))

    def probe_leaving(self) -> None:
        """Release, in the background, the miners that have said that they are leaving, and have done so.

        They get no further order, whose response would show that they are gone or have been started again.
        """
        leaving = self._collector.leaving()
        for axon in self._axons:
            if axon.client.receiver in leaving:
                self._collector.spawn(self._release_if_gone(axon))

    async def _release_if_gone(self, axon: _Axon) -> None:
        client = copy.copy(axon.client)
        hotkey = Hotkey(client.receiver or "")
        with suppress(PeerError):  # then it is gone
            await client.introduce()
            if client.is_leaving:
                return
        if self._is_idle(axon) and hotkey in self._collector.leaving():
            self.release(axon.name, "has left")

    def _is_idle(self, axon: _Axon) -> bool:
        return not axon.missing.is_set() and not self._collector.has_order(Hotkey(axon.client.receiver or ""))

    def readers(self) -> dict[Hotkey, AxonClient]:
        """Return the miners that want news, if they are connected or fetch the base model."""
        clients = (axon.reader for axon in self._axons if axon.fetching or not axon.missing.is_set())
        return {client.receiver: client for client in clients if client and client.receiver}

    def bystanders(self) -> dict[Hotkey, AxonClient]:
        """Return the miners that want news and respond, but cannot work for this run."""
        clients = (axon.bystander for axon in self._axons if axon.missing.is_set())
        return {client.receiver: client for client in clients if client and client.receiver}

    async def _watch(self, axon: _Axon) -> None:
        axon.missing.set()
        pause = _PROBE_SECONDS
        while True:
            await axon.missing.wait()
            began = time.monotonic()
            await self._try(axon)
            if axon.missing.is_set():
                # An attempt that has timed out is repeated at once, so a machine that wakes up finds a request waiting.
                await asyncio.sleep(began + pause - time.monotonic())
                pause = max(pause, min(2 * pause, self._longest_pause))
            else:
                pause = _PROBE_SECONDS

    async def _try(self, axon: _Axon) -> None:
        """Try once to connect the miner at `axon`; on failure, report the reason to the collector."""
        try:
            info = await axon.client.introduce()
            axon.bystander = copy.copy(axon.client) if info.reads_news and info.hotkey in axon.pins else None
            with self._collector.preparing(axon.name) as waiting:
                why = await self._provide_base(axon, info, waiting) or await self._admit(axon, info)
        except BaseModelError as error:  # the miner has printed the same line
            self._collector.disconnect(axon.name, str(error), running=True)
            return
        except InterceptedError as error:
            axon.bystander = None
            why = error.detail
        except PeerError as error:
            axon.bystander = None
            axon.told, running = None, not isinstance(error, NetworkError)
            self._collector.disconnect(axon.name, str(error), running=running, quiet=axon.quiet and not running)
            return
        told, axon.told = axon.told, why
        if why is not None:
            self._collector.disconnect(axon.name, why, running=True)
            if why != told:
                await self._tell(axon, str(axon.client.receiver), why)

    async def _tell(self, axon: _Axon, miner: str, why: str) -> None:
        if axon.name in self._own and isinstance(why, CalledOff):  # its end would hide the run's own last line
            return
        with suppress(PeerError):  # the validator's operator has the same line
            await axon.client.deliver_receipt(left_out_receipt(self._signer, miner, why))

    async def _provide_base(self, axon: _Axon, info: Info, waiting: Callable[[], None]) -> str | None:
        """Wait until a miner has the run's base, if any; or return why it cannot take part. Raises as `provide`."""
        if self._base is None:
            return None
        async with self._one_at_a_time:
            if why := await self._check(axon, info):
                return why
        if self._named:
            await self._named(Hotkey(info.hotkey), clean_name(info.name))
        axon.reader = copy.copy(axon.client) if info.reads_news else None
        axon.fetching = True
        try:
            await self._base.provide(axon.client, waiting)
        finally:
            axon.fetching = False
            self._book.release(axon.name)
        return None

    async def _admit(self, axon: _Axon, info: Info) -> str | None:
        """Connect a miner, or return why it cannot take part in this run. Raises PeerError if its key is refused."""
        async with self._one_at_a_time:
            if why := await self._check(axon, info):
                return why
            if self._named:
                await self._named(Hotkey(info.hotkey), clean_name(info.name))
            self._connect(axon, info)
        return None

    async def _check(self, axon: _Axon, info: Info) -> str | None:
        hotkey = Hotkey(info.hotkey)
        pinned = hotkey if hotkey in axon.pins else next(iter(axon.pins), None)
        if self._book.check(axon.name, pinned, hotkey, self._accept_new):
            await off_loop(self._record, axon.name, hotkey)
        connected = [miner.hotkey for miner in self._collector.miners]
        if axon.name not in self._own:  # the operator's miners keep their slots while they are not running
            absent = self._own.difference(miner.axon for miner in self._collector.miners)
            connected = [*(self._book.key_of(name) or Hotkey(name) for name in sorted(absent)), *connected]
        why = await off_loop(self._check_miner, info, connected)
        if why is not None:
            self._book.release(axon.name)
        return why

    def _connect(self, axon: _Axon, info: Info) -> None:
        hotkey, client = Hotkey(info.hotkey), copy.copy(axon.client)  # which later introductions do not change
        axon.missing.clear()
        axon.quiet = False
        axon.bystander = None
        axon.reader = copy.copy(client) if info.reads_news else None  # so that news do not count as an order's bytes
        remarks = (
            differences(self._codecs, info),
            overlap(info) if self._run else None,
            *(limits_of_steps(self._run, info) if self._run else ()),
            weaker_proof(self._run, info, is_invited=self._is_invited(hotkey)) if self._run else None,
            "the connection is not encrypted" if client.is_readable else None,
        )
        told, axon.differences = axon.differences, "; ".join(filter(None, remarks))
        if axon.differences not in (told, ""):
            self._notice(f"{axon.name}: {axon.differences}")
        miner = ConnectedMiner(
            hotkey,
            axon.name,
            substitutes(self._codecs, info),
            reads_ext=info.ext is not UNSET,
            takes_pages=info.takes_pages,
            knows_terms=info.knows_terms,
            computes_ahead=info.computes_ahead,
            reads_rounded=ROUNDED_CODEC in info.state_codecs,
            writes_log=info.writes_log and self._limits.header_bytes >= _HEADER_WITH_LOG,
            streams=self._run is not None and can_stream(self._run, info),
            logs_states=self._run is not None and can_log_states(self._run, info),
            duplex=info.duplex,
            knows_epochs=info.reads_scheme(EPOCHS),
            reads_optimizer=info.reads_optimizer,
            loopback=parse(axon.name).loopback and info.machine in (None, machine_proof(info.challenge)),
            own=axon.name in self._own,
            downloads=info.downloads,
            gets_text=self._gets_text(hotkey),
            invited=self._is_invited(hotkey),
        )
        offered = miner.loopback and info.shares_memory
        shared = self._shared.client(hotkey, client.address.port) if self._shared and offered else None
        hung_up = partial(has_hung_up, self._session, axon.name)
        self._collector.connect(DialLink(client, miner, self._limits, partial(self._lost, axon), shared, hung_up))

    def _lost(self, axon: _Axon, why: str) -> None:
        if axon in self._axons:  # else it is no longer listed
            axon.missing.set()
            self._book.release(axon.name)
            self._collector.disconnect(axon.name, why)
