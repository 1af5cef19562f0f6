"""`fedgpt2 miner`: compute gradients for validators."""

import sys

from fedgpt2 import event_loop
from fedgpt2.config import MinerConfig
from fedgpt2.gradient.processes import connected
from fedgpt2.miner.program import assist, run_miner
from fedgpt2.observe.factory import lines_for

__all__ = ["run"]


def run(config: MinerConfig) -> int:
    """Run a miner until it is stopped; return the exit code.

    If torchrun has started several processes, the first one runs the miner, and the others help it to compute.
    """
    say = lines_for(sys.stdout, config.log.format).notice
    with connected(config.device) as processes:
        if processes is not None and processes.rank:
            return assist(config, processes)
        return event_loop.run(lambda stop: run_miner(config, stop, say, processes=processes))
