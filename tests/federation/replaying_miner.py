"""The real miner, except that its first answer is its only one: signed, well-formed, and handed in again and again."""

import functools

from fedgpt2.cli.parsing import parse
from fedgpt2.config import MinerConfig
from fedgpt2.event_loop import run
from fedgpt2.miner.answer_encoding import HonestEncoder
from fedgpt2.miner.program import run_miner
from fedgpt2.network.link.blobs import Blob


class Replay:
    """A `AnswerEncoder`."""

    def __init__(self):
        self._kept = None

    def encode(self, order, work_id, result, gradient):
        if self._kept is None:
            contribution, blob = HonestEncoder().encode(order, work_id, result, gradient)
            self._kept = contribution, Blob(blob.ref, blob.header, memoryview(bytes(blob.data)))
        return self._kept


def main(argv):
    config = parse(MinerConfig(), argv[1:], prog="fedgpt2 miner", about="Replays.")
    return run(lambda stop: run_miner(config, stop, functools.partial(print, flush=True), encoder=Replay()))
