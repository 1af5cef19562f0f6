"""Estimate the memory that a run takes on a miner's device."""

from fedgpt2.config import ValidatorConfig
from fedgpt2.model.lora.memory import base_bytes, pass_bytes
from fedgpt2.training.algorithms import algorithm_of
from fedgpt2.training.algorithms.base import Algorithm
from fedgpt2.training.codec import decoded_bytes
from fedgpt2.validator.step.device_memory import logits_bytes

__all__ = ["adapter_bytes", "miner_bytes"]

_CONTEXT = 400_000_000  # bytes that the driver and its libraries take in each process
_BODIES = 3  # of a miner, in multiples of the model's size: weights, gradient, and the temporary values of the head


def miner_bytes(config: ValidatorConfig, windows: int, way: Algorithm | None = None) -> int:
    """Estimate the bytes on a GPU of a miner of the resolved run `config`, with a micro-batch of `windows`.

    `way`: how it trains, if not as the run begins.
    """
    shape = config.model.shape
    way = way or algorithm_of(config)
    tokens = windows * (config.data.seq_len or shape.window)
    if shape.lora:
        return _CONTEXT + base_bytes(shape) + adapter_bytes(config, way) + pass_bytes(shape, tokens, recomputing=True)
    bodies = _BODIES + way.buffers(sparse=False)
    activations = tokens * shape.spec().activation_bytes
    return _CONTEXT + bodies * decoded_bytes(shape.schema()) + logits_bytes(shape) + activations


def adapter_bytes(config: ValidatorConfig, way: Algorithm) -> int:
    """Estimate the bytes that a miner of adapters cannot share with a validator in its process."""
    shape = config.model.shape
    bodies = 2 + way.buffers(sparse=False)  # with the weights and their gradient
    return bodies * decoded_bytes(shape.schema()) + logits_bytes(shape)
