"""The command line on a fake chain with the neurons in `$NEURONS`. A gradient takes `$SECONDS`, as if on a GPU."""

import json
import os
import time

from fedgpt2.cli import main as command_line
from fedgpt2.miner import program as miner
from fedgpt2.network.chain import subnet
from tests.network.chain.fake_chain import FakeChain, FakeNeuron


def main(argv):
    chain = FakeChain(neurons=[FakeNeuron(**each) for each in json.loads(os.environ["NEURONS"])])
    subnet.open_subnet = lambda config: subnet.Subnet(config, chain)
    build = miner.build
    miner.build = lambda *arguments: _paced(build(*arguments))
    return command_line.main(argv)


def _paced(strategy):
    def compute(*arguments, stop, **more):
        end = time.monotonic() + float(os.environ["SECONDS"])
        result = strategy(*arguments, stop=stop, **more)
        stop.wait(end - time.monotonic())
        return result

    return compute
