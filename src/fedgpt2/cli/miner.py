"""`fedgpt2 miner`: compute gradients for validators."""

from fedgpt2.api.miner import run_miner
from fedgpt2.config import MinerConfig


def run(config: MinerConfig) -> int:
    """Run a miner until it is stopped; return the exit code."""
    run_miner(config, handle_signals=True)
    return 0
