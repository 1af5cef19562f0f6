"""Run `fedgpt2 validator` in the role that its settings name: as the leader, as a follower, or as both in turn."""

from typing import TYPE_CHECKING

from fedgpt2.config import ValidatorConfig
from fedgpt2.event_loop import Stop
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.validator.leader_start import Leadership
from fedgpt2.validator.program import lead

if TYPE_CHECKING:
    from fedgpt2.network.chain.subnet import Subnet


async def run_validator(
    config: ValidatorConfig,
    stop: Stop,
    observer: Observer,
    *,
    subnet: "Subnet | None" = None,
    leadership: Leadership | None = None,
) -> int:
    """Train until the run is over or `stop` is set; returns the exit code.

    `subnet` replaces the one that `config.chain` names. `leadership`: for a validator that only leads.
    Raises a FedGPT2Error with a one-line message if the run cannot start or go on.
    """
    leadership = leadership or Leadership()
    # only a run with several validators loads their code
    if config.takeover.validators or config.takeover.etcd:
        from fedgpt2.validator.followers.switching_roles import switch_roles

        await switch_roles(config, stop, observer, subnet, leadership.keep_best)
    elif config.follow:
        from fedgpt2.validator.followers.roles import run_follower

        await run_follower(config, stop, observer, subnet)
    elif config.followers.port:
        from fedgpt2.validator.followers.roles import lead_with_followers

        await lead_with_followers(config, stop, observer, subnet, leadership)
    else:
        await lead(config, stop, observer, subnet, leadership)
    return 0
