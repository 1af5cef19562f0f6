"""Estimate the memory that a run takes on a miner's device."""

from fedgpt2.codec import decoded_bytes
from fedgpt2.config import ValidatorConfig
from fedgpt2.validator.step.device_memory import logits_bytes
from fedgpt2.ways import way_of
from fedgpt2.ways.base import Way

__all__ = ["miner_bytes"]

_CONTEXT = 400_000_000  # bytes that the driver and its libraries take in each process
_BODIES = 3  # of a miner, in multiples of the model's size: weights, gradient, and the temporary values of the head


def miner_bytes(config: ValidatorConfig, windows: int, way: Way | None = None) -> int:
    """Estimate the bytes on a GPU of a miner of the resolved run `config`, with a micro-batch of `windows`.

    `way`: how it trains, if not as the run begins.
    """
    shape = config.model.shape
    bodies = _BODIES + (way or way_of(config)).buffers(sparse=False)
    activations = windows * (config.data.seq_len or shape.window) * shape.spec().activation_bytes
    return _CONTEXT + bodies * decoded_bytes(shape.schema()) + logits_bytes(shape) + activations
