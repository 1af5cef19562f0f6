"""The bytes that a miner would move in each of the codecs among which the planner may choose."""

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.training import PLANNED, PLANNED_ANSWERS, PLANNED_UPDATES
from fedgpt2.network.link.base import ConnectedMiner
from fedgpt2.protocol.messages import REQUIRED_CODEC, ROUNDED_CODEC
from fedgpt2.training import codec
from fedgpt2.validator.plan.offers import Offer
from fedgpt2.validator.plan.run_size import body_bytes

__all__ = ["offer_of"]


def offer_of(config: ValidatorConfig, miner: ConnectedMiner) -> Offer:
    """Return the sizes of a miner's answer, of an update and of the complete weights, and whether it computes ahead."""
    run = config.codec
    shape = config.model.shape
    other = miner.substitutes

    def answer(name: str) -> int:
        return body_bytes(
            shape, other.gradient or run.finest.gradient if name in miner.lacks or other.gradient else name
        )

    def update(name: str) -> int:
        if name in miner.lacks or other.state:
            return body_bytes(shape, REQUIRED_CODEC)
        return body_bytes(shape, name, "update") if run.sends_updates else body_bytes(shape, run.state, "state")

    return Offer(
        answers={name: answer(name) for name in (PLANNED_ANSWERS if run.gradient == PLANNED else [run.gradient])},
        updates={name: update(name) for name in (PLANNED_UPDATES if run.update == PLANNED else [run.update])},
        weights=body_bytes(shape, ROUNDED_CODEC if run.update == PLANNED else run.state, "state"),
        ahead=miner.computes_ahead and run.sends_updates and not codec.traits(run.gradient).raw,
    )
