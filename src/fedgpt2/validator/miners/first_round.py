"""Who begins a run. No speed or link is known before the first round, so that round waits for all of its miners.

If the operator has miners on the validator's machine, invited friends join from the second round on. They are then
newcomers, for which no round waits.
"""

from collections.abc import Sequence

from fedgpt2.config import ValidatorConfig
from fedgpt2.network.link.base import ConnectedMiner
from fedgpt2.network.link.client import parse
from fedgpt2.validator.miners.collector import Collector

__all__ = ["await_own_miners", "first_miners"]


async def await_own_miners(config: ValidatorConfig, collector: Collector) -> None:
    """Wait until the operator's miners on this machine have started, for each at most `--axons.wait_seconds`."""
    for address in map(parse, config.axons.own):
        if address.loopback:
            await collector.wait_for(str(address))


def first_miners(config: ValidatorConfig, connected: Sequence[ConnectedMiner]) -> Sequence[ConnectedMiner]:
    """Return the `connected` miners that take part in round 1."""
    listed = {str(address) for address in map(parse, config.axons.addresses)}
    first = [miner for miner in connected if miner.axon in listed]
    has_host = any(miner.own and miner.loopback for miner in first)
    if has_host and len(first) >= config.round.min_miners:
        return first
    return connected
