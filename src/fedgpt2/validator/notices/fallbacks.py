"""Name the settings that turn off a feature of checked rounds which the run would otherwise use. No I/O."""

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.conditions import REMOTE, may_share_memory, may_stream, streaming_obstacle
from fedgpt2.training import codec
from fedgpt2.training.codec.dense import Dense

UNSCREENED = "--lora.rank freezes the output head, so gradients are not screened for backdoors"
_RULES = ("default", "mean")  # these draw nothing from the digests, which are not known yet


def fallback_notices(config: ValidatorConfig) -> list[str]:
    """Return a line for each feature that the resolved settings turn off, with the flag that does so."""
    lines = []
    is_remote = REMOTE.holds(config)

    # Streaming helps only miners on other machines.
    if (is_remote or config.validator.port) and config.round.streaming == "planned" and not may_stream(config):
        lines.append(_why_not_streaming(config))

    # Miners speculate only if all of them share memory with a validator on a GPU.
    on_local_gpus = config.device.startswith("cuda") and bool(config.axons.addresses) and not is_remote
    if on_local_gpus and may_share_memory(config) and (obstacle := speculation_obstacle(config)):
        lines.append(f"because of {obstacle}, miners do not begin their next gradient while the last one is checked")

    if config.model.shape.lora:
        lines.append(UNSCREENED)
        if on_local_gpus:
            lines.append("because of --lora.rank, miners use no shared memory, and wait while a gradient is checked")
    return lines


def _why_not_streaming(config: ValidatorConfig) -> str:
    """Name the flag that keeps a run from streaming, and the changes that would let it."""
    obstacle = streaming_obstacle(config)
    changes = [f"leave out {obstacle}"] if obstacle else []
    if config.rounds:
        changes.append("give --tokens or --epochs in place of --rounds")
    cause = f"{obstacle or '--rounds'} rules out Streaming DiLoCo, which is faster over slow links"
    return f"{cause}; to allow it, {' and '.join(changes)}"


def speculation_obstacle(config: ValidatorConfig) -> str | None:
    """Return a flag whose value keeps the validator from computing candidate weights; None if there is none."""
    obstacles = {
        "--codec.update": config.codec.sends_updates,
        "--codec.state": not isinstance(codec.find(config.codec.state), Dense),
        "--codec.gradient": not isinstance(codec.find(config.codec.gradient), Dense),
        "--round.overlap": not config.round.overlap,
        "--aggregation.rule": config.aggregation.rule not in _RULES,
    }
    return next((flag for flag, holds in obstacles.items() if holds), None)
