"""Prepare a validator's GPU for a miner beside it, and suggest one if there is room."""

from fedgpt2.event_loop import off_loop
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.miners.ports import addresses_of
from fedgpt2.validator.step.sharing import has_room_for_miner, reserve_memory

__all__ = ["reserve_for_rounds", "suggest_sharing"]

_MAX_SHARING = 4  # miners; beside more, a shared GPU delays the validator by more than it adds (docs/results.md)


async def reserve_for_rounds(ctx: RunContext) -> None:
    """Take the GPU memory that the rounds will need, if a miner on this machine could otherwise take it first."""
    if _may_share_gpu(ctx):
        await off_loop(reserve_memory, ctx.training, len(addresses_of(ctx.config)))


async def suggest_sharing(ctx: RunContext, miners: int, observer: Observer) -> None:
    """Say so if a further miner would fit on the validator's GPU, and help a run with so many `miners`."""
    device = ctx.training.weights.device
    would_gain = miners <= _MAX_SHARING
    if would_gain and _may_share_gpu(ctx) and await off_loop(has_room_for_miner, ctx.config, device):
        observer.notice(
            f"{device} has room for a miner too: start a further one with --device {device}, on a port of --axons; "
            "sharing a GPU is untested on a real card"
        )


def _may_share_gpu(ctx: RunContext) -> bool:
    """Whether the validator has a GPU, and lists only miners on its machine. `train` places its miners itself."""
    if ctx.training.weights.device.type != "cuda" or ctx.directory.direct or ctx.config.axons.own or not ctx.timed:
        return False
    return bool(ctx.config.axons.addresses) and all(address.loopback for address in addresses_of(ctx.config))
