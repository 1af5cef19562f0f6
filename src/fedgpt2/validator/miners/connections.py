"""Put together what connects a leader with its miners: the named ones, and those that have a link."""

from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from functools import partial

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.conditions import may_share_memory
from fedgpt2.event_loop import off_loop
from fedgpt2.network.link.axon_address import Address, parse
from fedgpt2.network.link.axon_client import open_session
from fedgpt2.network.link.reverse_listener import ReverseListener
from fedgpt2.network.link.shared_memory.client import SharedMemory
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.identity.trusted_keys import KeyBook
from fedgpt2.protocol.messages import Info
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.run.directory import RunDirectory
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.types import Hotkey
from fedgpt2.validator.miners.base_supply import BaseSupply, offer_of
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.miners.compatibility import why_left_out
from fedgpt2.validator.miners.discovery import Discovery, check_miner
from fedgpt2.validator.miners.invitation import (
    Door,
)
from fedgpt2.validator.miners.invitation_upkeep import keep_links, open_door
from fedgpt2.validator.miners.ports import RefusalLog, addresses_of
from fedgpt2.validator.miners.tenure import Tenure
from fedgpt2.validator.step.device_memory import Lease

CheckSeat = Callable[[Info, Collection[Hotkey]], str | None]


@asynccontextmanager
async def connected_miners(
    config: ValidatorConfig,
    listener: ReverseListener | None,
    signer: Signer,
    directory: RunDirectory,
    lease: Lease,
    observer: Observer,
    tenure: Tenure,
    check_seat: CheckSeat | None = None,
) -> AsyncIterator[tuple[Collector, Discovery]]:
    """Yield a `Collector`, which sends orders to miners, and a `Discovery`, which connects them.

    `check_seat`: in a run with sites, says why one may not take part beside the connected ones, in place of the slots.
    """
    ledger, addresses, wait = directory.ledger, addresses_of(config), config.axons.wait_seconds
    collector = Collector(
        signer,
        directory.outbox,
        lease,
        observer.notice,
        wait_seconds=wait,
        tenure=tenure,
        needs_all=bool(check_seat),
        attendance=observer.miners_connected,
    )

    def check(info: Info, connected: Collection[Hotkey]) -> str | None:
        if check_seat:
            return why_left_out(config, info, directory.manifest) or check_seat(info, connected)
        return check_miner(config, ledger, info, connected, directory.manifest)

    if listener:  # links must name the port that it has really got
        config = replace(config, validator=replace(config.validator, port=listener.port))
    door = await open_door(config, signer, directory, observer) if listener and config.validator.invite else None
    shares = may_share_memory(config)
    shared = SharedMemory(signer, observer.notice, config.limits.progress_seconds) if shares else None
    offer = offer_of(config, directory, tenure.term)
    async with open_session(config.limits, listener) as session:
        discovery = Discovery(
            session,
            signer,
            config.axons,
            config.limits,
            KeyBook(await off_loop(ledger.axon_keys)),
            collector,
            codecs=config.codec,
            notice=observer.notice,
            record=ledger.record_axon,
            check_miner=check,
            longest_pause=config.chain.poll_seconds if config.chain.netuid else 0.0,  # a subnet has many dead addresses
            named=partial(_named, ledger, observer),
            gets_text=door.gets_text if door else lambda _hotkey: None,
            is_invited=lambda hotkey: door is not None and hotkey in door.miners,
            shared=shared,
            run=config,
            base=BaseSupply(offer, observer.notice) if offer else None,
        )
        discovery.follow(addresses)
        if listener and door:
            listener.welcome, door.changed = door.welcome, partial(_follow_guests, addresses, door, listener, discovery)
            keep_links(config, directory, door, listener, collector, observer)
        if listener:
            listener.refused = RefusalLog(observer.notice)
        try:
            with listener.reporting(partial(discovery.release, why="has left")) if listener else nullcontext():
                yield collector, discovery
        finally:
            await collector.close()
            if shared:
                shared.close()


def _follow_guests(
    named: Collection[Address], door: Door, listener: ReverseListener, discovery: Discovery, gone: Collection[Hotkey]
) -> None:
    for miner in gone:
        listener.hang_up(miner)
        discovery.release(miner, "its link was withdrawn")
    discovery.follow([*named, *map(parse, door.miners)])


async def _named(ledger: Ledger, observer: Observer, miner: Hotkey, name: str) -> None:
    await off_loop(ledger.record_name, miner, name)
    observer.named(miner, name)
