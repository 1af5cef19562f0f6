"""A miner for `bench transport`: the real program, but with a random gradient instead of a computed one.

python -m benchmarks.bench.transport_miner FLAGS OF A MINER
"""

import sys
import threading
from collections.abc import Sequence

import torch

from fedgpt2.batch import Batch, takes_batch
from fedgpt2.config import PRESETS, MinerConfig
from fedgpt2.config.flags import flags_of, replace_values
from fedgpt2.data.token_cache import encode
from fedgpt2.event_loop import run
from fedgpt2.miner.program import run_miner
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import Network, build_network
from fedgpt2.training.gradient.strategy import Result

_SCALE = 1e-3  # standard deviation of the gradient's values; 124M of them have norm 11


@takes_batch
class Idle:
    """A `Strategy` that computes no gradient: it fills `out` with random numbers, once for each new buffer."""

    def __init__(self, seed: int) -> None:
        self._generator = torch.Generator().manual_seed(seed)
        self._filled: FlatState | None = None

    def __call__(self, model: Network, windows: Batch, *, out: FlatState, stop: threading.Event) -> Result:
        """Fill `out` if it is a new buffer; return a loss of 0 and the number of tokens. See `Strategy`."""
        if self._filled is not out:
            out.flat.normal_(0.0, _SCALE, generator=self._generator)
            self._filled = out
        return Result(0.0, windows.n_tokens)


def main(argv: Sequence[str]) -> int:
    """Run the miner until it is stopped."""
    flags = {flag.name: flag for flag in flags_of(MinerConfig())}
    values = {flags[name].key: flags[name].read(text, name) for name, text in zip(argv[::2], argv[1::2], strict=True)}
    config = replace_values(MinerConfig(), values)
    encode("")  # loads the tokeniser, so that it is in memory before the memory is measured
    build_network(PRESETS["tiny"])
    return run(lambda stop: run_miner(config, stop, print, strategy=Idle(config.axon.port)))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
