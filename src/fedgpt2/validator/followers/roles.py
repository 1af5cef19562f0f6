"""Run `fedgpt2 validator` in the role that its settings name: as the leader, as a follower, or as both in turn."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

from fedgpt2.config import ValidatorConfig
from fedgpt2.event_loop import Stop, off_loop
from fedgpt2.model.hardware import device_errors, prepare
from fedgpt2.network.chain.subnet import Subnet, open_subnet
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.identity.wallet import open_hotkey
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.followers.leading import open_port, publishing
from fedgpt2.validator.followers.program import follow, leader_of
from fedgpt2.validator.followers.switching import switch_roles
from fedgpt2.validator.leader import Leadership
from fedgpt2.validator.program import lead
from fedgpt2.validator.roles import RoundListener

__all__ = ["run_validator"]


async def run_validator(
    config: ValidatorConfig,
    stop: Stop,
    observer: Observer,
    *,
    subnet: Subnet | None = None,
    leadership: Leadership | None = None,
) -> int:
    """Train until the run is over or `stop` is set; returns the exit code.

    `subnet` replaces the one that `config.chain` names. `leadership`: for a validator that only leads.
    Raises a FedGPT2Error with a one-line message if the run cannot start or go on.
    """
    leadership = leadership or Leadership()
    if config.takeover.validators or config.takeover.etcd:
        await switch_roles(config, stop, observer, subnet, leadership.keep_best)
    elif config.follow:
        await _follow(config, stop, observer, subnet)
    elif config.followers.port:
        await _lead(config, stop, observer, subnet, leadership)
    else:
        await lead(config, stop, observer, subnet, leadership)
    return 0


async def _lead(
    config: ValidatorConfig, stop: Stop, observer: Observer, subnet: Subnet | None, leadership: Leadership
) -> None:
    @asynccontextmanager
    async def listener(ctx: RunContext, opened: Subnet | None) -> AsyncIterator[RoundListener]:
        async with (
            open_port(config, ctx.orders.signer, opened, observer.notice) as port,
            publishing(ctx, port, observer.notice) as publisher,
        ):
            yield publisher

    await lead(config, stop, observer, subnet, replace(leadership, listener=listener))


async def _follow(config: ValidatorConfig, stop: Stop, observer: Observer, subnet: Subnet | None) -> None:
    leader, device = leader_of(config), prepare(config.device, config.run.threads)
    config, subnet = replace(config, device=str(device)), subnet or await off_loop(open_subnet, config.chain)
    create = leader.loopback and subnet is None
    signer = Signer(await off_loop(open_hotkey, config.wallet, create=create, notice=observer.notice))
    async with open_port(config, signer, subnet, observer.notice) as port:
        with device_errors(device):
            await follow(config, leader, signer, device, stop, observer, subnet=subnet, port=port)
