"""Let a validator's rounds be followed."""

import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from fedgpt2.config import ValidatorConfig
from fedgpt2.event_loop import off_loop
from fedgpt2.network.chain.subnet import Subnet
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.followers.publisher import Publisher
from fedgpt2.validator.followers.server import FollowerPort, named_validators, serving
from fedgpt2.validator.roles import RoundListener

__all__ = ["open_port", "publishing"]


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
