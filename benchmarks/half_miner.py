"""A miner that computes the first half of each window, and claims the whole. It has the flags of `fedgpt2 miner`."""

import sys
import threading
from dataclasses import replace
from functools import partial

import numpy as np

from fedgpt2.cli.parsing import parse
from fedgpt2.config import MinerConfig
from fedgpt2.event_loop import run
from fedgpt2.gradient.registry import build
from fedgpt2.gradient.strategy import Result, Strategy
from fedgpt2.launch.process import exit_process
from fedgpt2.miner.program import run_miner
from fedgpt2.model.hardware import prepare
from fedgpt2.model.network import Network
from fedgpt2.model.state import FlatState


def halved(whole: Strategy, model: Network, windows: np.ndarray, *, out: FlatState, stop: threading.Event) -> Result:
    """See `Strategy`."""
    result = whole(model, windows[:, : windows.shape[1] // 2 + 1], out=out, stop=stop)
    return Result(result.loss, windows[:, 1:].size)


def main() -> int:
    """Serve until stopped, with a work log as an honest miner has."""
    given = parse(MinerConfig(), sys.argv[1:], prog="half_miner.py")
    config = replace(given, gradient=replace(given.gradient, log="on"))
    strategy = partial(halved, build(config.gradient, prepare(config.device, config.run.threads)))
    return run(lambda stop: run_miner(config, stop, print, strategy=strategy))


if __name__ == "__main__":
    exit_process(main())
