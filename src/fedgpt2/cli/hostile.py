"""`python -m fedgpt2.cli.hostile`: run a hostile miner. It has the flags of `fedgpt2 miner`, and `--attack`."""

import sys
from collections.abc import Sequence
from dataclasses import dataclass

from fedgpt2.cli.main import reported
from fedgpt2.cli.parsing import parse
from fedgpt2.config import MinerConfig, setting
from fedgpt2.system.launch.local_miners import CYCLE
from fedgpt2.system.launch.start_and_exit import exit_process


@dataclass(frozen=True)
class HostileConfig(MinerConfig):
    """Settings of a hostile miner."""

    attack: tuple[str, ...] = setting(
        CYCLE, "attacks to send in turn: names from studies/attacks.md, or package.module:function", common=True
    )


def main(argv: Sequence[str]) -> int:
    """Send attacks instead of gradients to validators until stopped; return the exit code."""
    config = parse(HostileConfig(), argv, prog="fedgpt2 miner", about="Send attacks instead of gradients.")
    from fedgpt2.event_loop import run
    from fedgpt2.miner.program import run_miner
    from fedgpt2.model.device import selection
    from fedgpt2.reporting.observe.log_format import lines_for
    from fedgpt2.tools.simulate.hostile_process import Hostile
    from fedgpt2.training.gradient.registry import build

    device = selection.prepare(config.device, config.run.threads)
    hostile = Hostile(config.attack, build(config.gradient, device))
    say = lines_for(sys.stdout, config.log.format).notice
    return run(lambda stop: run_miner(config, stop, say, encoder=hostile, strategy=hostile))


if __name__ == "__main__":
    exit_process(reported("fedgpt2.cli.hostile", lambda: main(sys.argv[1:])))
