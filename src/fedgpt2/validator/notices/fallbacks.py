"""Name the settings that turn off a feature of checked rounds which the run would otherwise use. No I/O."""

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.conditions import REMOTE, may_stream, streaming_obstacle

UNSCREENED = "--lora.rank freezes the output head, so gradients are not screened for backdoors"


def fallback_notices(config: ValidatorConfig) -> list[str]:
    """Return a line for each feature that the resolved settings turn off, with the flag that does so."""
    lines = []
    is_remote = REMOTE.holds(config)

    # Streaming helps only miners on other machines.
    if (is_remote or config.validator.port) and config.round.streaming == "planned" and not may_stream(config):
        lines.append(_why_not_streaming(config))

    if config.model.shape.lora:
        lines.append(UNSCREENED)
        if config.device.startswith("cuda") and config.axons.addresses and not is_remote:
            lines.append("because of --lora.rank, miners use no shared memory")
    return lines


def _why_not_streaming(config: ValidatorConfig) -> str:
    """Name the flag that keeps a run from streaming, and the changes that would let it."""
    obstacle = streaming_obstacle(config)
    changes = [f"leave out {obstacle}"] if obstacle else []
    if config.rounds:
        changes.append("give --tokens or --epochs in place of --rounds")
    cause = f"{obstacle or '--rounds'} rules out Streaming DiLoCo, which is faster over slow links"
    return f"{cause}; to allow it, {' and '.join(changes)}"
