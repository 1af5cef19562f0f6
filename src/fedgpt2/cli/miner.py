"""`fedgpt2 miner` and `fedgpt2 join`: compute gradients for validators, or work for the run that a link names."""

from fedgpt2.api.miner import run_miner
from fedgpt2.config import MinerConfig


def run(config: MinerConfig) -> int:
    """Run a miner until it is stopped; return the exit code."""
    run_miner(config, handle_signals=True)
    return 0
