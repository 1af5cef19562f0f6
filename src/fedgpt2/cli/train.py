"""`fedgpt2 train`: train on this machine's devices, and export the model."""

from contextlib import suppress

from fedgpt2.api.train import programs_of, train
from fedgpt2.cli.site_questions import answered, can_ask
from fedgpt2.config import TrainConfig
from fedgpt2.config.conditions import is_protected
from fedgpt2.config.site_restrictions import with_sites
from fedgpt2.event_loop import Stopped
from fedgpt2.miner.site.terms_preview import check_data


def run(config: TrainConfig) -> int:
    """Train until the run is over or it is stopped; return the exit code."""
    if is_protected(config) and can_ask():
        config = answered(config, lambda tried: check_data(programs_of(with_sites(tried), ["cpu"])[1][0]))
    with suppress(Stopped):
        train(config, handle_signals=True)
    return 0
