"""Run a validator that keeps its role among several: a leader with followers, or a follower."""

import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace

from fedgpt2.config import ValidatorConfig
from fedgpt2.event_loop import Stop, off_loop
from fedgpt2.model.device.selection import device_errors, prepare
from fedgpt2.network.chain.subnet import Subnet, open_subnet
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.identity.wallet import open_hotkey
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.followers.program import follow, leader_of
from fedgpt2.validator.followers.publisher import Publisher
from fedgpt2.validator.followers.server import FollowerPort, named_validators, serving
from fedgpt2.validator.leader_start import Leadership
from fedgpt2.validator.program import lead
from fedgpt2.validator.round_roles import RoundListener


async def lead_with_followers(
    config: ValidatorConfig, stop: Stop, observer: Observer, subnet: Subnet | None, leadership: Leadership
) -> None:
    """Lead the run, and publish its rounds on `--followers.port`."""

    @asynccontextmanager
    async def listener(ctx: RunContext, opened: Subnet | None) -> AsyncIterator[RoundListener]:
        async with (
            open_port(config, ctx.orders.signer, opened, observer.notice) as port,
            publishing(ctx, port, observer.notice) as publisher,
        ):
            yield publisher

    await lead(config, stop, observer, subnet, replace(leadership, listener=listener))


async def run_follower(config: ValidatorConfig, stop: Stop, observer: Observer, subnet: Subnet | None) -> None:
    """Follow the leader that `--follow` names."""
    leader, device = leader_of(config), prepare(config.device, config.run.threads)
    config, subnet = replace(config, device=str(device)), subnet or await off_loop(open_subnet, config.chain)
    create = leader.loopback and subnet is None
    signer = Signer(await off_loop(open_hotkey, config.wallet, create=create, notice=observer.notice))
    async with open_port(config, signer, subnet, observer.notice) as port:
        with device_errors(device):
            await follow(config, leader, signer, device, stop, observer, subnet=subnet, port=port)


@asynccontextmanager
async def open_port(
    config: ValidatorConfig, signer: Signer, subnet: Subnet | None, notice: Callable[[str], None]
) -> AsyncIterator[FollowerPort | None]:
    """Listen on `--followers.port`; yields None if that is 0. Raises UsageError, PortInUseError or SetupError."""
    named = [str(address.hotkey) for address in named_validators(config.followers)]
    if not config.followers.port:
        yield None
        return
    port = FollowerPort(signer, named, notice, encrypts=config.limits.encrypts())
    async with serving(port, config.followers, subnet, notice):
        yield port


@asynccontextmanager
async def publishing(
    ctx: RunContext,
    port: FollowerPort | None,
    notice: Callable[[str], None],
    is_successor: Callable[[str], bool] = lambda _hotkey: False,
) -> AsyncIterator[RoundListener]:
    """Yield a publisher whose rounds `port` serves; without a port, a listener that does nothing.

    `is_successor`: whether the follower with this hotkey could take over now.
    """
    if port is None:
        yield RoundListener()
        return
    publisher = await off_loop(Publisher, ctx.config, ctx.directory, ctx.training, ctx.orders, notice, is_successor)
    await publisher.start(ctx.workload.tokens)
    port.publisher, port.ledger = publisher, ctx.directory.ledger
    try:
        yield publisher
    finally:
        await publisher.close()
        port.publisher = port.ledger = None
        await off_loop(shutil.rmtree, publisher.folder.path, ignore_errors=True)
