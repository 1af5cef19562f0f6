"""Check a validator's settings before its run is opened."""

from fedgpt2.config import ValidatorConfig
from fedgpt2.data.manifest import Manifest
from fedgpt2.errors import UsageError
from fedgpt2.training import codec
from fedgpt2.training.algorithms import all_algorithms
from fedgpt2.validator.aggregation.registry import rule_of
from fedgpt2.validator.ranking.table import check_ranking


def check_names(config: ValidatorConfig) -> None:
    """Raise UsageError for an unknown codec, aggregation or ranking rule, and a codec that other settings forbid."""
    codec.check("--codec.state", config.codec.state, "state")
    codec.check("--codec.gradient", config.codec.gradient, "gradient")
    if config.codec.sends_updates:
        codec.check("--codec.update", config.codec.update, "update")
        if codec.get(config.codec.state, "state").relative_error:
            raise UsageError(f"--codec.update {config.codec.update}: needs --codec.state fp32")
    for way in all_algorithms():
        way.check(config)
    rule_of(config.aggregation.rule)
    check_ranking(config.ranking)


def check_sequence(config: ValidatorConfig, manifest: Manifest) -> None:
    """Raise UsageError if the windows are longer than the model's context."""
    if manifest.widest > config.model.shape.block_size:
        flag = "--data.longest" if manifest.longest else "--data.seq_len"
        raise UsageError(
            f"{flag} {manifest.widest}: the context length of {config.model.title} is "
            f"{config.model.shape.block_size} tokens"
        )


def most_miners(config: ValidatorConfig) -> int:
    """Return the largest number of miners that can take part at the same time."""
    slots = config.data.max_slots
    return slots if config.chain.netuid else min(len(config.axons.addresses), slots)
