"""Ask the miners of `--axons` what they support, before the run exists (`validator.run.masks`)."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from fedgpt2.config import ValidatorConfig
from fedgpt2.errors import PeerError
from fedgpt2.network.link.client import Address, AxonClient, open_session
from fedgpt2.network.link.reverse import ReverseListener
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.messages import Info
from fedgpt2.validator.miners.agreement import why_left_out
from fedgpt2.validator.run.masks import NamedPeer

__all__ = ["ask_miners", "grace_seconds"]

_GRACE_SECONDS = 20.0  # programs that are started together are ready within this time of each other
_PAUSE_SECONDS = 0.2


def grace_seconds(config: ValidatorConfig) -> float:
    """Return how long a new run waits for the named peers that its first round would not wait for."""
    return min(_GRACE_SECONDS, config.axons.wait_seconds)


async def ask_miners(
    config: ValidatorConfig, addresses: Sequence[Address], signer: Signer, listener: ReverseListener | None
) -> list[NamedPeer]:
    """Return the miners that answer. It waits for `--round.min_miners` as a round does, then briefly for the others."""
    async with open_session(config.limits, listener) as session:
        clients = [AxonClient(session, signer, address, config.limits) for address in addresses]
        tasks = [asyncio.create_task(_ask(config, client)) for client in clients]
        silent = set(tasks)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(config.axons.wait_seconds):
                    while silent and len(tasks) - len(silent) < config.round.min_miners:
                        _, silent = await asyncio.wait(silent, return_when=asyncio.FIRST_COMPLETED)
                    if silent:
                        await asyncio.wait(silent, timeout=grace_seconds(config))
            return [task.result() for task in tasks if task.done()]
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


async def _ask(config: ValidatorConfig, client: AxonClient) -> NamedPeer:
    info = await _info(client)
    return NamedPeer(
        f"miner {client.address}",
        lambda manifest: why_left_out(config, info, manifest) is None,
    )


async def _info(client: AxonClient) -> Info:
    """Ask until the miner answers; if its key is pinned, nobody else has a say."""
    while True:
        with suppress(PeerError):  # `discovery` reports what keeps a miner away
            info = await client.introduce()
            if client.address.hotkey in (None, info.hotkey):
                return info
        await asyncio.sleep(_PAUSE_SECONDS)
