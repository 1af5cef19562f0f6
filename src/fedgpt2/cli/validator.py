"""`fedgpt2 validator`: train a model with the gradients of miners."""

from contextlib import suppress

from fedgpt2.api.validator import run_validator
from fedgpt2.config import ValidatorConfig
from fedgpt2.event_loop import Stopped


def run(config: ValidatorConfig) -> int:
    """Run a validator until the run is over or it is stopped; return the exit code."""
    with suppress(Stopped):
        run_validator(config, handle_signals=True)
    return 0
