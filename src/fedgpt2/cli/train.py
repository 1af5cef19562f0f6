"""`fedgpt2 train`: train on this machine's devices, and export the model."""

from contextlib import suppress

from fedgpt2.api.train import train
from fedgpt2.config import TrainConfig
from fedgpt2.event_loop import Stopped


def run(config: TrainConfig) -> int:
    """Train until the run is over or it is stopped; return the exit code."""
    with suppress(Stopped):
        train(config, handle_signals=True)
    return 0
